//! The released functions that mention `MasterStatus`, which has grown since. Each converts, and
//! calls the product's.

#[path = "../../../proto/shared/twin.rs"]
#[macro_use]
mod twin;

twin_message!(
    allotment_proto::allot::MasterStatus = allotment_proto::internal::allot::MasterStatus
);

/// The status of the masters.
pub mod master {
    use allotment_proto::allot::{MasterStatus, MasterView};

    use super::twin::{convert, copy};
    use crate::ClusterClient;
    use crate::failure::CliError;
    use crate::internal::master as product;
    pub use crate::internal::master::{
        MasterDisks, MasterStatusError, STATUS_TIMEOUT, check_same_cluster, masters,
    };

    /// Each member of a cluster, with its status or the error from querying it.
    pub type MasterStatusResults = Vec<(MasterView, Result<MasterStatus, MasterStatusError>)>;

    pub async fn status_of(url: &str) -> Result<MasterStatus, MasterStatusError> {
        convert(product::status_of(url).await)
    }

    /// Asks the masters that have responded for the faults of their disks.
    pub async fn disks_of(answers: &MasterStatusResults) -> MasterDisks {
        product::disks_of(&copy(answers)).await
    }

    /// The status of the first master that responds, and of every master that it lists.
    ///
    /// # Errors
    /// No master responds, or they belong to different clusters.
    pub async fn statuses(
        ctx: &ClusterClient,
    ) -> Result<(MasterStatus, MasterStatusResults), CliError> {
        let (first, answers) = product::statuses(ctx).await?;
        Ok((convert(first), convert(answers)))
    }

    /// Assesses and describes the health of the masters.
    pub mod check {
        use super::{
            MasterDisks, MasterStatus, MasterStatusError, MasterView, convert, copy, product,
        };
        pub use crate::internal::master::check::MastersHealth;

        /// Assesses the masters from the status of the first one that answered, and the answers of
        /// each of its members.
        pub fn assess_health(
            first: &MasterStatus,
            answers: &[(MasterView, Result<MasterStatus, MasterStatusError>)],
        ) -> MastersHealth {
            assess_with_disks(first, answers, &MasterDisks::new())
        }

        /// Like [`assess_health`], but a master with a sick disk does not count as healthy.
        pub fn assess_with_disks(
            first: &MasterStatus,
            answers: &[(MasterView, Result<MasterStatus, MasterStatusError>)],
            disks: &MasterDisks,
        ) -> MastersHealth {
            let answers: product::MasterStatusResults = convert(answers.to_vec());
            product::check::assess_with_disks(&copy(first), &answers, disks)
        }
    }
}
