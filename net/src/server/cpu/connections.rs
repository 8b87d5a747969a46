//! Client connections: admission, parsing, permissions, backpressure and ordered replies.

pub(super) mod admission;
pub(super) mod backlog;
pub(super) mod budget;
pub(super) mod clients;
pub(super) mod corks;
pub(super) mod meta;
pub(super) mod native;
pub(super) mod permissions;
pub(super) mod replies;
pub(super) mod resp;
pub(super) mod scope;
pub(super) mod table;
pub(super) mod timing;
pub(super) mod transaction;
pub(super) mod view;
pub(super) mod write_options;
