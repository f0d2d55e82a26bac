//! The backend, the client and the random generator that the tests share.
//!
//! A [`Backend`] serves one port with a [`Behaviour`], and a [`Client`] sends requests to one address.
//! Both ends of a TCP connection are a [`Connection`], with or without TLS.

mod backend;
mod client;
mod connection;
mod message;
mod reply;
mod rng;
#[cfg(test)]
mod tests;
pub mod tls;

pub use self::backend::{Backend, Behaviour};
pub use self::client::{Client, Request, Session};
pub use self::connection::Connection;
pub use self::message::Message;
pub use self::reply::Reply;
pub use self::rng::Rng;
