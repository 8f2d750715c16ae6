//! The released messages for field 73 of the agent protocol.

#![allow(deprecated, reason = "these are tests of the released API")]

#[path = "../../shared/twin.rs"]
#[macro_use]
pub(crate) mod twin;

use allotment_proto::allot::{
    AgentMessage, MasterMessage, NetworkInterest, NetworkUpdate, master_message,
};
use allotment_proto::internal::allot as current;
use allotment_proto::partial_table::{ExtendedAgentMessage, ExtendedMasterMessage};
use prost::Message as _;
use prost::encoding::{WireType, encode_key};

#[test]
fn the_extended_messages_have_every_released_field() {
    for tag in 1..200 {
        let mut bytes = Vec::new();
        encode_key(tag, WireType::LengthDelimited, &mut bytes);
        bytes.push(0);
        assert_eq!(
            ExtendedAgentMessage::decode(&*bytes).unwrap().message,
            AgentMessage::decode(&*bytes).unwrap().message
        );
        let extended = ExtendedMasterMessage::decode(&*bytes).ok();
        assert_eq!(
            extended.map(|it| it.expand().unwrap()),
            MasterMessage::decode(&*bytes).ok()
        );
    }
}

#[test]
fn an_interest_has_the_same_bytes_as_in_0_3_0() {
    let mut interest = NetworkInterest::default();
    interest.added = vec![7];
    let released = ExtendedAgentMessage::from(interest.clone());
    let message = Some(current::agent_message::Message::NetworkInterest(interest));
    assert_eq!(
        current::AgentMessage { message }.encode_to_vec(),
        released.encode_to_vec()
    );
}

#[test]
fn a_compressed_update_has_the_same_bytes_as_in_0_3_0() {
    let update = NetworkUpdate {
        revision: 7,
        removed_services: vec!["web.services.allot".to_owned()],
        ..NetworkUpdate::default()
    };
    let sent = current::MasterMessage::compressed(&update)
        .unwrap()
        .encode_to_vec();
    let released = ExtendedMasterMessage::compressed(&update).unwrap();
    assert_eq!(released.encode_to_vec(), sent);
    let received = ExtendedMasterMessage::decode(&*sent)
        .unwrap()
        .expand()
        .unwrap();
    assert_eq!(
        received.message,
        Some(master_message::Message::Network(update))
    );
}

#[test]
#[allow(unreachable_pub, reason = "the macro declares public types")]
fn a_field_that_only_the_twin_has_gets_its_stated_value() {
    struct Grown {
        kept: u32,
        added: bool,
    }
    twin! { pub struct Released = Grown { pub kept: u32 } + { added: true } }
    let grown: Grown = twin::convert(Released { kept: 7 });
    assert_eq!((grown.kept, grown.added), (7, true));
    let released: Released = twin::convert(grown);
    assert_eq!(released.kept, 7);
}
