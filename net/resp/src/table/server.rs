//! Server commands: introspection, configuration, ACLs and cluster topology.

use super::argument::Argument;
use super::bits::{Categories, Flags};
use super::row::{CommandRow, Property};
use super::spec::Group;
use super::tips;
use crate::plan::keys;
use crate::session::{acl, server};

pub(super) static ROWS: &[CommandRow] = &[
    row("command", -1, &[Flags::LOADING, Flags::STALE])
        .category(Categories::CONNECTION)
        .docs("2.8.13", "O(N) in all commands", "Returns details about all commands.")
        .tips(&[tips::NONDETERMINISTIC_ORDER])
        .subcommands(COMMAND)
        .answer(|call| call.session.catalog().write_all(call.out)),
    row("info", -1, &[Flags::LOADING, Flags::STALE])
        .category(Categories::DANGEROUS)
        .docs("1.0.0", "O(1)", "Returns node statistics by section.")
        .args(&[Argument::string("section").optional().multiple()])
        .tips(&[tips::NONDETERMINISTIC, tips::ALL_SHARDS, tips::SPECIAL_RESPONSE]),
    row("config", -2, &[])
        .docs("2.0.0", "see the subcommands", "A container for configuration commands.")
        .subcommands(CONFIG),
    // Its subcommands must see a user that the connection has just changed.
    row("acl", -2, &[])
        .docs("6.0.0", "see the subcommands", "A container for access control commands.")
        .subcommands(ACL)
        .properties(&[Property::RunsAlone]),
    row("time", 1, &[Flags::LOADING, Flags::STALE, Flags::FAST])
        .docs("2.6.0", "O(1)", "Returns the time of the server: seconds and microseconds since the Unix epoch.")
        .tips(&[tips::NONDETERMINISTIC])
        .answer(server::time),
    row("role", 1, &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::FAST])
        .category(Categories::ADMIN.with(Categories::DANGEROUS))
        .docs("2.8.12", "O(1)", "Returns the role of the node and who replicates from it.")
        .answer(server::role),
    row("dbsize", 1, &[Flags::READONLY, Flags::FAST])
        .category(Categories::KEYSPACE)
        .docs("1.0.0", "O(1)", "Returns how many keys there are.")
        .tips(&[tips::ALL_SHARDS, tips::AGG_SUM])
        .planner(keys::count)
        .properties(&[Property::Enumerates]),
    flush("flushdb").docs("1.0.0", "O(N) in all keys", "Deletes all keys of the database.").planner(keys::flush),
    flush("flushall").docs("1.0.0", "O(N) in all keys", "Deletes all keys.").planner(keys::flush),
    CommandRow::new("cluster", -2, Group::Cluster)
        .docs("3.0.0", "see the subcommands", "A container for cluster topology commands.")
        .subcommands(CLUSTER),
];

static COMMAND: &[CommandRow] = &[
    about_commands("command|count", 2)
        .docs("2.8.13", "O(1)", "Returns how many commands there are.")
        .answer(|call| call.session.catalog().write_count(call.out)),
    about_commands("command|docs", -2)
        .docs("7.0.0", "O(N) in the commands asked for", "Returns the documentation of commands.")
        .args(&[COMMAND_NAMES])
        .tips(&[tips::NONDETERMINISTIC_ORDER])
        .answer(|call| call.session.catalog().write_docs(call.args, call.out)),
    about_commands("command|getkeys", -3)
        .docs("2.8.13", "O(N) in the arguments", "Returns which arguments of a command are keys.")
        .args(&[Argument::string("command"), Argument::string("arg").optional().multiple()])
        .answer(|call| call.session.catalog().write_keys(call.args, call.out)),
    about_commands("command|help", 2).docs("5.0.0", "O(1)", super::HELP_SUMMARY),
    about_commands("command|info", -2)
        .docs("2.8.13", "O(N) in the commands asked for", "Returns details about commands, or about all.")
        .args(&[COMMAND_NAMES])
        .tips(&[tips::NONDETERMINISTIC_ORDER])
        .answer(|call| call.session.catalog().write_info(call.args, call.out)),
    about_commands("command|list", -2)
        .docs("7.0.0", "O(N) in all commands", "Returns the names of commands.")
        .args(&[Argument::one_of(
            "filterby",
            &[
                Argument::string("module-name").token("MODULE"),
                Argument::string("category").token("ACLCAT"),
                Argument::pattern("pattern").token("PATTERN"),
            ],
        )
        .token("FILTERBY")
        .optional()])
        .tips(&[tips::NONDETERMINISTIC_ORDER])
        .answer(|call| call.session.catalog().write_list(call.args, call.out)),
];

static CONFIG: &[CommandRow] = &[
    row("config|get", -3, ADMINISTRATION)
        .docs("2.0.0", "O(N) in the settings", "Returns settings whose names match.")
        .args(&[Argument::string("parameter").multiple()])
        .answer(server::config_get),
    row("config|help", 2, HELP).docs("5.0.0", "O(1)", super::HELP_SUMMARY),
    row("config|resetstat", 2, ADMINISTRATION)
        .docs("2.0.0", "O(1)", "Resets the INFO counters.")
        .tips(&[tips::ALL_NODES, tips::ALL_SUCCEEDED])
        .answer(server::reset_statistics),
    row("config|set", -4, ADMINISTRATION)
        .docs(
            "2.0.0",
            "O(N) in the settings given",
            "Changes settings until the node restarts, or the password of the whole cluster.",
        )
        .args(&[Argument::block("data", &[Argument::string("parameter"), Argument::string("value")]).multiple()])
        .tips(&[tips::ALL_NODES, tips::ALL_SUCCEEDED])
        .answer(server::config_set),
];

static ACL: &[CommandRow] = &[
    row("acl|cat", -2, PLAIN)
        .docs("6.0.0", "O(1)", "Returns the categories, or the commands of one.")
        .args(&[Argument::string("category").optional()])
        .answer(acl::categories),
    row("acl|getuser", 3, ADMINISTRATION)
        .docs("6.0.0", "O(1)", "Returns a user's permissions.")
        .args(&[Argument::string("username")])
        .answer(acl::user),
    row("acl|help", 2, HELP).docs("6.0.0", "O(1)", super::HELP_SUMMARY),
    row("acl|list", 2, ADMINISTRATION)
        .docs("6.0.0", "O(N) in the users", "Lists users as ACL rules.")
        .answer(acl::list),
    row("acl|log", -2, ADMINISTRATION)
        .docs(
            "6.0.0",
            "O(N) in the entries returned",
            "Lists refused logins and commands, newest first, or clears them.",
        )
        .args(&[
            Argument::one_of("operation", &[Argument::integer("count"), Argument::word("reset", "RESET")]).optional()
        ])
        .answer(acl::log),
    row("acl|setuser", -3, ADMINISTRATION)
        .docs("6.0.0", "O(N) in the rules", "Creates or changes a user of the whole cluster.")
        .args(&[Argument::string("username"), Argument::string("rule").optional().multiple()])
        .tips(&[tips::ALL_NODES, tips::ALL_SUCCEEDED])
        .properties(&[Property::ChangesRights])
        .answer(acl::set_user),
    row("acl|whoami", 2, PLAIN).docs("6.0.0", "O(1)", "Returns the user of this connection.").answer(acl::who_am_i),
];

static CLUSTER: &[CommandRow] = &[
    cluster("cluster|help", 2).docs("5.0.0", "O(1)", super::HELP_SUMMARY),
    cluster("cluster|info", 2)
        .docs("3.0.0", "O(1)", "Returns this node's view of the cluster state.")
        .tips(&[tips::NONDETERMINISTIC]),
    CommandRow::new("cluster|keyslot", 3, Group::Cluster)
        .flags(&[Flags::STALE])
        .docs("3.0.0", "O(N) in the bytes of the key", "Returns the slot of a key.")
        .args(&[Argument::string("key")]),
    cluster("cluster|myid", 2).docs("3.0.0", "O(1)", "Returns the name of this node."),
    cluster("cluster|nodes", 2)
        .docs("3.0.0", "O(N) in the nodes", "Lists nodes and their slots, one per line.")
        .tips(&[tips::NONDETERMINISTIC]),
    cluster("cluster|slots", 2)
        .docs("3.0.0", "O(N) in the nodes", "Returns which nodes serve which slots.")
        .tips(&[tips::NONDETERMINISTIC]),
];

const fn row(name: &'static str, arity: i16, flags: &[Flags]) -> CommandRow {
    CommandRow::new(name, arity, Group::Server).flags(flags)
}

const fn about_commands(name: &'static str, arity: i16) -> CommandRow {
    row(name, arity, HELP).category(Categories::CONNECTION)
}

const fn cluster(name: &'static str, arity: i16) -> CommandRow {
    CommandRow::new(name, arity, Group::Cluster).flags(&[Flags::LOADING, Flags::STALE])
}

/// A command that deletes everything.
const fn flush(name: &'static str) -> CommandRow {
    row(name, -1, &[Flags::WRITE])
        .category(Categories::KEYSPACE.with(Categories::DANGEROUS))
        .args(&[FLUSH_TYPE])
        .tips(&[tips::ALL_SHARDS, tips::ALL_SUCCEEDED])
}

const HELP: &[Flags] = &[Flags::LOADING, Flags::STALE];

const PLAIN: &[Flags] = &[Flags::NOSCRIPT, Flags::LOADING, Flags::STALE];

const ADMINISTRATION: &[Flags] = &[Flags::ADMIN, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE];

const FLUSH_TYPE: Argument = Argument::one_of(
    "flush-type",
    &[Argument::word("async", "ASYNC").since("4.0.0"), Argument::word("sync", "SYNC").since("6.2.0")],
)
.optional();

const COMMAND_NAMES: Argument = Argument::string("command-name").optional().multiple();
