//! Tests of the rules: correct histories pass, and each kind of fault is reported.

mod generated;
mod histories;
mod watching;
