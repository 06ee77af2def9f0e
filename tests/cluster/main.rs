//! Faults of a real cluster under load: members crash, pause, lose the network or run out of disk space.
//!
//! Each test ends with a check that no acknowledged write is lost, that all reads were linearizable, and that all
//! members have the same data.

mod auth;
mod backups;
mod clocks;
mod crashes;
mod discovery;
mod disks;
mod failure_domains;
mod growth;
mod identity;
mod leases;
mod member_commands;
mod membership;
mod partitions;
mod paused;
mod replaced_members;
mod slow_network;
mod support;
mod untrusted_peers;
mod upgrades;
