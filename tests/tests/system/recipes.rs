//! Runs each recipe of `docs/recipes.md`, as it is printed, against real servers, with a backend
//! failure and a balancer failover. `public_site` runs the shell recipes of `docs/sites.md`. The ignored
//! tests need `deploy/setup.sh recipes`.

mod connection_limit;
mod dns;
mod fixture;
mod galera;
mod kubernetes;
mod mail;
mod patroni;
mod public_site;
mod rdp;
mod redis;
mod sql_clients;
