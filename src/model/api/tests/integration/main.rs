//! The tests of the crate's public interface, in one program so that they are linked once.

mod any_input;
mod table;
