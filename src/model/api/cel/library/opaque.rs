//! Opaque CEL values for Kubernetes' library types.

use std::{any::Any, fmt::Debug};

use cel::common::{
    types::Type,
    value::{StaticVal, Val},
};

/// A Rust type that is exposed as an opaque CEL type.
pub(super) trait OpaqueType: Clone + Debug + PartialEq + Send + Sync + 'static {
    fn named() -> &'static Type;
}

/// A CEL value of an opaque type.
#[derive(Clone, Debug)]
pub(super) struct Opaque<T>(pub(super) T);

impl<T: OpaqueType> Val for Opaque<T> {
    fn get_type(&self) -> &Type {
        T::named()
    }

    fn cel_type() -> &'static Type {
        T::named()
    }

    fn equals(&self, other: &dyn Val) -> bool {
        other.downcast_ref::<Self>().is_some_and(|other| other.0 == self.0)
    }

    fn clone_as_boxed<'v>(&self) -> Box<dyn Val + 'v> {
        Box::new(self.clone())
    }

    fn as_any(&self) -> Option<&dyn Any> {
        Some(self)
    }
}

impl<T: OpaqueType> StaticVal for Opaque<T> {}

/// Gives a Rust type its name in expressions.
macro_rules! named {
    ($type:ty, $name:literal) => {
        impl $crate::cel::library::opaque::OpaqueType for $type {
            fn named() -> &'static cel::common::types::Type {
                static TYPE: cel::common::types::Type = cel::common::types::Type::new_unspecified_type($name);
                &TYPE
            }
        }
    };
}
pub(super) use named;
