//! The quality of service (QoS) classes of pods.

/// The resources that determine the class.
pub const RESOURCES: [&str; 2] = ["cpu", "memory"];

/// A pod's quality of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Qos {
    /// Every container has limits equal to its requests, for CPU and memory.
    Guaranteed,
    /// The pod has a request or a limit, but is not Guaranteed.
    Burstable,
    /// The pod has no request and no limit.
    BestEffort,
}

impl Qos {
    /// The class of a pod, given the request and limit for each of [`RESOURCES`] in each container, or at pod
    /// level. An amount that is absent or zero is `None`.
    pub fn of<T: PartialEq>(amounts: impl IntoIterator<Item = (Option<T>, Option<T>)>) -> Self {
        let (mut any, mut guaranteed) = (false, true);
        for (request, limit) in amounts {
            any |= request.is_some() || limit.is_some();
            guaranteed &= limit.is_some() && request == limit;
        }
        match (any, guaranteed) {
            (false, _) => Self::BestEffort,
            (true, true) => Self::Guaranteed,
            (true, false) => Self::Burstable,
        }
    }

    /// The API's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Guaranteed => "Guaranteed",
            Self::Burstable => "Burstable",
            Self::BestEffort => "BestEffort",
        }
    }
}
