//! Tests that inject faults into the real binary: chaos runs on a whole cluster, and faults and power loss of
//! the store. Also the tests of the simulated control plane.

mod judge;
mod power;
mod robustness;
mod simulator;
