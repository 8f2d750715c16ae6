//! Translates for release 0.3.0, which has a job's options among its `policies`.
//!
//! Whatever is sent or stored has both forms, so that an older client, queue or replica reads it
//! rightly. Whatever is received or loaded has only the fields. [`TranslatingCodec`] does this for
//! calls, and the store for records. Only a listed job has [one form](ListingForm).

mod requests;

use std::marker::PhantomData;

use allotment_proto::internal::allot::{self, JobSpec, JobVariable};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic_prost::{ProstDecoder, ProstEncoder};

use self::requests::InheritsTooMuch;
use crate::internal::core::factory::StoredFactory;
use crate::internal::core::record::{StoredCluster, StoredEnd, StoredJob};
use crate::internal::core::schedules::StoredSchedule;
use crate::internal::job_options::attributes::{OPTION_ATTRIBUTES, TIME_LIMIT};
use crate::internal::job_options::{self, listed, merge};

/// A message that may contain descriptions of jobs.
pub(crate) trait OldForm {
    fn for_each_spec(&mut self, _change: fn(&mut JobSpec)) {}

    fn add_old_form(&mut self) {
        self.for_each_spec(add_policies);
    }

    fn remove_old_form(&mut self) {
        self.for_each_spec(lift_policies);
    }

    /// Translates a message for a peer.
    fn on_sending(&mut self) {
        self.add_old_form();
    }

    /// Translates a message that a peer has sent.
    fn on_received(&mut self) -> Result<(), InheritsTooMuch> {
        self.remove_old_form();
        Ok(())
    }
}

fn add_policies(spec: &mut JobSpec) {
    let Some(options) = &spec.options else { return };
    let policies = &mut spec.policies.get_or_insert_default().items;
    for option in &OPTION_ATTRIBUTES {
        if let Some(value) = option.literal(options) {
            let name = option.name.to_owned();
            policies.retain(|policy| policy.name != name);
            policies.push(JobVariable { name, value });
        }
    }
}

/// The form of the options that the caller of a listing reads.
///
/// A client that was generated for 0.3.0 keeps an unknown field, and sends it back with a changed
/// copy of the job. The field would then override its changes, so a caller has to ask for it.
/// It then gets no policy beside it, which would bring back an option that it has cleared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListingForm {
    Policies,
    Fields,
}

impl ListingForm {
    pub(crate) fn of<T>(request: &tonic::Request<T>) -> Self {
        match request.metadata().get("allot-job-format") {
            Some(format) if format == "2" => Self::Fields,
            _ => Self::Policies,
        }
    }

    /// Release 0.3.0 lists a job as it was submitted, so only the new form is made copyable.
    pub(crate) fn apply(self, jobs: &mut [allot::JobView]) {
        for job in jobs {
            match self {
                Self::Policies => job.for_each_spec(replace_with_policies),
                Self::Fields => listed::make_copyable(job),
            }
        }
    }
}

/// The field stays if it has an option that no policy can express.
fn replace_with_policies(spec: &mut JobSpec) {
    if spec.options.is_none() {
        return;
    }
    add_policies(spec);
    let mut lifted = JobSpec {
        policies: spec.policies.clone(),
        ..JobSpec::default()
    };
    lift_policies(&mut lifted);
    if job_options::of(&lifted) == job_options::of(spec) {
        spec.options = None;
    }
}

/// A malformed option stays among the policies, where the validation of a submission finds it.
fn lift_policies(spec: &mut JobSpec) {
    let Some(policies) = &mut spec.policies else {
        return;
    };
    let (mut lifted, n_before) = (allot::JobOptions::default(), policies.items.len());
    policies.items.retain(|policy| {
        let option = OPTION_ATTRIBUTES.iter().find(|it| it.name == policy.name);
        !option.is_some_and(|option| option.parse(&policy.value, &mut lifted))
    });
    if policies.items.len() < n_before {
        spec.policies.take_if(|list| list.items.is_empty());
        let fields = spec.options.take().unwrap_or_default();
        spec.options = Some(Box::new(merge(lifted, *fields)));
    }
}

impl OldForm for JobSpec {
    fn for_each_spec(&mut self, change: fn(&mut JobSpec)) {
        change(self);
        self.parallel.for_each_spec(change);
    }
}

impl OldForm for allot::EditJobsRequest {
    fn for_each_spec(&mut self, change: fn(&mut JobSpec)) {
        self.changes.for_each_spec(change);
    }

    /// A request lifts the time limit with `0`, although a job then has `false`.
    fn add_old_form(&mut self) {
        self.changes.add_old_form();
        let seconds = (self.changes.options.as_ref()).and_then(|it| it.time_limit_seconds);
        if let Some(seconds) = seconds {
            job_options::set_policy(&mut self.changes, TIME_LIMIT, seconds);
        }
    }
}

impl OldForm for allot::SubmitJobsRequest {
    fn for_each_spec(&mut self, change: fn(&mut JobSpec)) {
        self.clusters.for_each_spec(change);
    }

    fn on_sending(&mut self) {
        requests::mark_as_complete(self);
        self.add_old_form();
    }

    fn on_received(&mut self) -> Result<(), InheritsTooMuch> {
        requests::inherit(self)?;
        self.remove_old_form();
        Ok(())
    }
}

impl<T: OldForm> OldForm for Option<T> {
    fn for_each_spec(&mut self, change: fn(&mut JobSpec)) {
        self.iter_mut().for_each(|it| it.for_each_spec(change));
    }
}

impl<T: OldForm> OldForm for Vec<T> {
    fn for_each_spec(&mut self, change: fn(&mut JobSpec)) {
        self.iter_mut().for_each(|it| it.for_each_spec(change));
    }
}

impl<T: OldForm> OldForm for Box<T> {
    fn for_each_spec(&mut self, change: fn(&mut JobSpec)) {
        T::for_each_spec(self, change);
    }
}

macro_rules! listings {
    ($($message:ty),*) => {$(
        impl OldForm for $message {
            fn for_each_spec(&mut self, change: fn(&mut JobSpec)) {
                self.jobs.for_each_spec(change);
            }

            /// [`ListingForm::apply`] has chosen the form.
            fn add_old_form(&mut self) {}
        }
    )*};
}

listings!(allot::ListHistoryResponse, allot::ListJobsResponse);

macro_rules! specs_in {
    ($($message:ty { $($field:ident),* })*) => {$(
        impl OldForm for $message {
            fn for_each_spec(&mut self, _change: fn(&mut JobSpec)) {
                $(self.$field.for_each_spec(_change);)*
            }
        }
    )*};
}

specs_in! {
    allot::ClusterSubmission { template, procs, tables }
    allot::JobParallel { nodes }
    allot::JobTable { patterns }
    allot::JobView { spec }
    allot::ProcRun { changes }
    allot::WhyJobResponse { job }

    StoredCluster { template, runs, tables }
    crate::internal::core::record::StoredChanges { changes }
    StoredEnd { edits }
    StoredFactory { edits }
    StoredJob { edits }
    StoredSchedule { job }
    crate::internal::core::accounts::StoredAccount {}

    allot::ChirpRequest {} allot::ChirpResponse {} allot::DagView {} allot::FilePiece {}
    allot::JobActionRequest {} allot::JobActionResponse {}
    allot::ListAccountsRequest {} allot::ListAccountsResponse {}
    allot::ListClustersRequest {} allot::ListClustersResponse {}
    allot::ListHistoryRequest {} allot::ListJobsRequest {} allot::ReadJobLogRequest {}
    allot::ReportDagRequest {} allot::ReportDagResponse {}
    allot::ReserveClustersRequest {} allot::ReserveClustersResponse {} allot::SandboxChunk {}
    allot::SetAccountRequest {} allot::SetAccountResponse {}
    allot::ShowDagRequest {} allot::ShowJobRequest {}
    allot::SpoolFilesRequest {} allot::SpoolFilesResponse {} allot::SubmitJobsResponse {}
    allot::WaitJobsEvent {} allot::WaitJobsRequest {}
}

/// The codec of `allot.v1.Batch`, for both ends.
#[derive(Debug)]
pub(crate) struct TranslatingCodec<Sent, Received>(PhantomData<(Sent, Received)>);

impl<Sent, Received> Default for TranslatingCodec<Sent, Received> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

/// An encoder or a decoder of [`TranslatingCodec`].
#[derive(Debug)]
pub(crate) struct Translating<T>(T);

impl<Sent, Received> Codec for TranslatingCodec<Sent, Received>
where
    Sent: Message + OldForm + 'static,
    Received: Message + OldForm + Default + 'static,
{
    type Encode = Sent;
    type Decode = Received;
    type Encoder = Translating<ProstEncoder<Sent>>;
    type Decoder = Translating<ProstDecoder<Received>>;

    fn encoder(&mut self) -> Self::Encoder {
        Translating(ProstEncoder::new(BufferSettings::default()))
    }

    fn decoder(&mut self) -> Self::Decoder {
        Translating(ProstDecoder::new(BufferSettings::default()))
    }
}

impl<T: Message + OldForm> Encoder for Translating<ProstEncoder<T>> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, mut message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.on_sending();
        self.0.encode(message, buffer)
    }
}

impl<T: Message + OldForm + Default> Decoder for Translating<ProstDecoder<T>> {
    type Item = T;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<T>, Status> {
        let mut message = self.0.decode(buffer)?;
        let translated = message.as_mut().map_or(Ok(()), T::on_received);
        translated.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(message)
    }
}

#[cfg(test)]
mod tests;
