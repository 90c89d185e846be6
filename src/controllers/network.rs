//! Controllers of Services: endpoints and load balancers.

pub(crate) mod balancer;
pub(crate) mod endpoints;
