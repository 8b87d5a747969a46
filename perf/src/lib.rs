//! The end-to-end harness: starts real processes, loads them over real sockets, checks every reply, and compares.
//!
//! A figure in microseconds says little: machines differ, and this one may be busy. What is stable is a ratio between two
//! systems measured in turn in one run, and above all the ratio to the *floor*: the same processes and the same sockets
//! that only forward bytes, which is the price of the kernel. So every verb can print the floor beside its figures.
//!
//! [`load`] generates load through a [`load::Driver`], one per protocol, on a [`clock`] that tests simulate;
//! [`histogram`] keeps latencies. [`process`] starts what is measured, [`connection`] talks to it, and [`system`] lists it:
//! [`floor`], [`quorum`] and [`peers`]. [`measure`], [`sweep`], [`report`] and [`plot`] make figures of it, [`machine`] says
//! where they come from. [`core_commits`] compares clusters of two sizes, [`rejoin`] one cluster with
//! itself while a node comes back, [`leases`] writes with those that have a lease, and
//! [`coherence`] reads at one node with those at another, [`sink`] writes beside a database with those alone, and [`fanout`] what is pushed
//! with what Redis pushes; [`nodes`] starts them. [`faults`] measures nothing: it has things go wrong, and
//! judges what clients were told.

mod certificates;
pub mod cli;
pub mod clock;
pub mod coherence;
pub mod connection;
pub mod core_commits;
mod durability;
mod eager;
pub mod embed;
mod events;
pub mod fanout;
pub mod faults;
pub mod floor;
pub mod histogram;
mod hot_key;
mod latency;
pub mod leases;
pub mod load;
pub mod machine;
pub mod measure;
mod moves;
pub mod native;
pub mod nodes;
pub mod peers;
pub mod plot;
pub mod process;
pub mod quorum;
mod quorum_reads;
pub mod rejoin;
pub mod report;
pub mod resp;
mod rounds;
pub mod sink;
pub mod sweep;
pub mod system;
mod throughput;
mod versions;
