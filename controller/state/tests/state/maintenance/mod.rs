//! Tests the choices of drains, and maintenance runs, with the leader's real planners and scripted hosts.

mod bad_days;
mod clients;
mod drains;
mod health;
mod rotation;
mod runs;
mod site;
