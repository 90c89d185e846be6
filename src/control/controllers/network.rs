//! Controllers of Services: endpoints, load balancers and address ranges.

pub(crate) mod balancer;
pub(crate) mod endpoints;
pub(crate) mod service_cidrs;
