//! The generated messages, which [`crate::link`] and [`crate::job`] export.

include!(concat!(env!("OUT_DIR"), "/allot.functions.rs"));

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    /// Every field must be known, and be written as it was read.
    fn read<M: Message + Default>(encoded: &str) -> M {
        let message = M::decode(&*hex::decode(encoded).unwrap()).unwrap();
        assert_eq!(hex::encode(message.encode_to_vec()), encoded);
        message
    }

    #[test]
    fn the_encoding_is_that_of_0_3_0() {
        let frame: LinkFrame = read(concat!(
            "0a0d08011201701a01722201632801",
            "1226080212016f180122016c280130033a1608ffffffffffffffffff011009180120042805320168",
            "180620072a016c3001380142004a040808120050015801",
        ));
        assert_eq!(frame.items[0].request_id, "r");
        let exit = frame.outcomes[0].exit.as_ref().unwrap();
        assert_eq!((exit.code, exit.signal, exit.millis), (-1, 9, 5));
        assert_eq!((frame.returned, frame.micros), (6, 7));
        assert_eq!(frame.error.as_deref(), Some(""));
        let input: CommandInput = read("0a01611200");
        assert_eq!((input.argument, input.file), (vec![b'a'], Some(vec![])));
        let spec: JobSpec = read("0a017710011802220a0a017010031a016320042a0172");
        assert_eq!((spec.number, spec.files[0].mode), (2, 3));
        let output: JobOutput = read("0a0b0a016f1201651a00220164");
        assert_eq!(output.records[0].stderr, "e");
    }
}
