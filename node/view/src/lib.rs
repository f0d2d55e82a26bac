//! Presentation of cluster data: node names, the build version, and API responses as text and JSON.

#![forbid(unsafe_code)]

pub mod build;
pub mod change_summary;
pub mod completion;
pub mod failure_effect;
pub mod health;
pub mod json;
mod nouns;
pub mod problems;
pub mod render;
pub mod timeline;
pub mod traffic;
