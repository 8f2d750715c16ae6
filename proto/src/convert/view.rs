//! Resource views for display and for scripts.

use allotment_types::{Fixed, ResourceName, ResourceValue, Resources};

use crate::allot;

/// Converts resources for display: scalars and ranges under their plain names, with the lot as
/// text. Sets are listed with the ranges, as text.
pub fn resources_view(resources: &Resources) -> allot::ResourcesView {
    let mut view = allot::ResourcesView::default();
    for (name, lot, value) in resources.iter() {
        let name = name.as_str().to_owned();
        let lot = (!lot.is_plain()).then(|| lot.to_string());
        match value {
            ResourceValue::Scalar(amount) => {
                view.scalars.push(allot::ScalarView {
                    name,
                    value: amount.as_f64(),
                    lot,
                });
            }
            ResourceValue::Ranges(_) | ResourceValue::Set(_) => {
                view.ranges.push(allot::RangesView {
                    name,
                    value: value.to_string(),
                    lot,
                });
            }
        }
    }
    view
}

/// Converts amounts for display.
pub fn amounts_view<'a>(
    amounts: impl IntoIterator<Item = (&'a ResourceName, &'a Fixed)>,
) -> Vec<allot::ScalarView> {
    let view = |(name, amount): (&ResourceName, &Fixed)| allot::ScalarView {
        name: name.as_str().to_owned(),
        value: amount.as_f64(),
        lot: None,
    };
    amounts.into_iter().map(view).collect()
}
