//! The repository in folders, and in real object stores behind a proxy that misbehaves.

mod azure_mock;
mod buckets;
mod cost;
mod damage;
mod faults;
mod fixture;
mod folders;
mod golden;
mod locks;
mod proxy;
mod repairs;
mod short_listings;
mod streams;
