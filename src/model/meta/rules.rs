//! Rules that several components must compute in the same way.

pub mod cron;
pub mod device_claims;
pub mod device_taints;
pub mod fencing;
pub mod hosts;
pub mod load_balancer;
pub mod local_volume;
pub mod logind;
pub mod placement;
pub mod qos;
pub mod quota;
pub mod resources;
pub mod storage;
