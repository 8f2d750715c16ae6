//! Converts between a released type and its *twin*, the type of the same name that the product uses.
//!
//! Each `compat` module that needs it includes this file. The trait is then local to that crate,
//! which may implement it for generated messages, and nothing here is a public name.

#![allow(dead_code, unused_macros, reason = "each crate uses a part")]

use std::collections::BTreeMap;
use std::sync::Arc;

/// The way in which a type becomes itself.
pub(crate) struct Same;
/// The way in which a type becomes its twin, or a container of it.
pub(crate) struct Twin;

/// `How` is inferred from the two types. It keeps the implementations from overlapping.
pub(crate) trait Convert<T, How> {
    fn convert(self) -> T;
}

pub(crate) fn convert<A: Convert<B, How>, B, How>(value: A) -> B {
    value.convert()
}

/// The twin of a borrowed value.
pub(crate) fn copy<A: Clone + Convert<B, Twin>, B>(value: &A) -> B {
    value.clone().convert()
}

/// Changes a value through its twin.
pub(crate) fn update<A, B, R>(value: &mut A, change: impl FnOnce(&mut B) -> R) -> R
where
    A: Clone + Convert<B, Twin>,
    B: Convert<A, Twin>,
{
    let mut twin = copy(value);
    let result = change(&mut twin);
    *value = twin.convert();
    result
}

impl<T> Convert<T, Same> for T {
    fn convert(self) -> T {
        self
    }
}

impl<A: Convert<B, Twin>, B> Convert<Option<B>, Twin> for Option<A> {
    fn convert(self) -> Option<B> {
        self.map(A::convert)
    }
}

impl<A: Convert<B, Twin>, B> Convert<Box<B>, Twin> for Box<A> {
    fn convert(self) -> Box<B> {
        Box::new(A::convert(*self))
    }
}

impl<A: Clone + Convert<B, Twin>, B> Convert<Arc<B>, Twin> for Arc<A> {
    fn convert(self) -> Arc<B> {
        Arc::new(A::convert(Arc::unwrap_or_clone(self)))
    }
}

impl<A: Convert<B, Twin>, B> Convert<Vec<B>, Twin> for Vec<A> {
    fn convert(self) -> Vec<B> {
        self.into_iter().map(A::convert).collect()
    }
}

impl<K, A: Convert<B, Twin>, B> Convert<(K, B), Twin> for (K, A) {
    fn convert(self) -> (K, B) {
        (self.0, A::convert(self.1))
    }
}

impl<K: Ord, A: Convert<B, Twin>, B> Convert<BTreeMap<K, B>, Twin> for BTreeMap<K, A> {
    fn convert(self) -> BTreeMap<K, B> {
        let entries = self.into_iter();
        entries.map(|(key, it)| (key, A::convert(it))).collect()
    }
}

impl<A: Convert<B, Twin>, B, E> Convert<Result<B, E>, Twin> for Result<A, E> {
    fn convert(self) -> Result<B, E> {
        self.map(A::convert)
    }
}

/// Reads a message as another version of itself, as a peer would. Unknown fields are dropped.
pub(crate) fn transcode<B: prost::Message + Default>(message: &impl prost::Message) -> B {
    B::decode(&*message.encode_to_vec()).expect("two versions of a message have one encoding")
}

/// Declares a released struct or enum, and converts it to and from its twin, field by field.
///
/// The fields of a tuple variant need names here: `Start(launch: Launch)`. A struct may be followed
/// by `+ { field: value }`, with the fields that only its twin has.
macro_rules! twin {
    ($(#[$meta:meta])* pub struct $name:ident = $twin:ty {
        $($(#[$field_meta:meta])* pub $field:ident: $type:ty),* $(,)?
    } $(+ { $($added:ident: $value:expr),* $(,)? })?) => {
        $(#[$meta])* pub struct $name { $($(#[$field_meta])* pub $field: $type),* }
        twin!(@struct $name => $twin { $($field)* } { $($($added: $value),*)? });
        twin!(@struct $twin => $name { $($field)* } {});
    };
    ($(#[$meta:meta])* pub enum $name:ident = $twin:ty { $($variants:tt)* }) => {
        twin!(@declare $(#[$meta])* $name { $($variants)* });
        twin!(@enum $name => $twin { $($variants)* });
        twin!(@enum $twin => $name { $($variants)* });
    };
    (@struct $from:ty => $to:ty { $($field:ident)* } { $($added:ident: $value:expr),* }) => {
        impl crate::compat::twin::Convert<$to, crate::compat::twin::Twin> for $from {
            fn convert(self) -> $to {
                type To = $to;
                To { $($field: crate::compat::twin::convert(self.$field),)* $($added: $value),* }
            }
        }
    };
    (@declare $(#[$meta:meta])* $name:ident { $(
        $variant:ident
        $({ $($field:ident: $type:ty),* $(,)? })?
        $(($($item:ident: $item_type:ty),*))?
    ),* $(,)? }) => {
        $(#[$meta])* pub enum $name {
            $($variant $({ $($field: $type),* })? $(($($item_type),*))?),*
        }
    };
    (@enum $from:ty => $to:ty { $(
        $variant:ident
        $({ $($field:ident: $type:ty),* $(,)? })?
        $(($($item:ident: $item_type:ty),*))?
    ),* $(,)? }) => {
        impl crate::compat::twin::Convert<$to, crate::compat::twin::Twin> for $from {
            fn convert(self) -> $to {
                use crate::compat::twin::convert;
                type To = $to;
                match self {$(
                    Self::$variant $({ $($field),* })? $(($($item),*))? =>
                        To::$variant $({ $($field: convert($field)),* })? $(($(convert($item)),*))?
                ),*}
            }
        }
    };
}

/// Converts a generated message to and from its twin.
macro_rules! twin_message {
    ($released:ty = $twin:ty) => {
        twin_message!(@from $released => $twin);
        twin_message!(@from $twin => $released);
    };
    (@from $from:ty => $to:ty) => {
        impl crate::compat::twin::Convert<$to, crate::compat::twin::Twin> for $from {
            fn convert(self) -> $to {
                crate::compat::twin::transcode(&self)
            }
        }
    };
}
