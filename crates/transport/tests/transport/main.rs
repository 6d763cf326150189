//! The conformance tests that all transports must pass, and the tests that are specific to one
//! transport.

mod codec;
mod conformance;
mod inbox;
mod memory;
mod tcp;
mod tunnels;
