//! `SENTINEL`: the discovery commands of Redis Sentinel, on the standalone listener.
//!
//! Each node is a sentinel of one master, which has the cluster's name. See [`discovery`](crate::context::discovery) for which
//! node that is. There are no replicas: clients check that the `ROLE` of one is `slave`, and every node answers `master`.

use quorate_engine::ids::NodeId;
use quorate_resp::table::{Argument, CommandRow, Flags};
use quorate_resp::{Args, Encoder};

use super::{Context, Family, Handler, Served, container, help, row};
use crate::context::discovery::{Listener, Listeners, senior};
use crate::context::stop::Phase;
use crate::cpu::connections::scope::Scope;

pub(super) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[
    container("sentinel", SINCE, "Tells clients of the standalone listener which node to use."),
    about_master("sentinel|ckquorum", "Returns how many nodes serve, or an error if none does.")
        .handler(&Handler(check_quorum)),
    about_master(
        "sentinel|get-master-addr-by-name",
        "Returns the standalone address of the node that has served longest.",
    )
    .handler(&Handler(master_address)),
    help("sentinel|help", SINCE),
    about_master("sentinel|master", "Describes the node to use.").handler(&Handler(master)),
    row("sentinel|masters", 2, FLAGS)
        .docs(SINCE, COST, "Returns a list of one master, which has the cluster's name.")
        .handler(&Handler(masters)),
    row("sentinel|myid", 2, FLAGS)
        .docs(SINCE, "O(1)", "Returns this node's id as a sentinel.")
        .handler(&Handler(own_id)),
    about_master("sentinel|replicas", "Returns an empty list, since every node is a master.")
        .handler(&Handler(replicas)),
    about_master("sentinel|sentinels", "Describes the standalone listeners of the other nodes.")
        .handler(&Handler(sentinels)),
    about_master("sentinel|slaves", "The same as SENTINEL REPLICAS.").handler(&Handler(replicas)),
];

const SINCE: &str = "0.1.0";
const COST: &str = "O(N) for N nodes";
const FLAGS: &[Flags] = &[Flags::LOADING, Flags::STALE];
const NAME: &[Argument] = &[Argument::string("cluster-name")];

const fn about_master(name: &'static str, summary: &'static str) -> CommandRow {
    row(name, 3, FLAGS).docs(SINCE, COST, summary).args(NAME)
}

/// This node's view as a sentinel.
struct Sentinel {
    name: String,
    node: NodeId,
    listeners: Listeners,
    /// Whether it has just started. Requests wait there until it reaches the leaders.
    is_arriving: bool,
}

impl Sentinel {
    fn of(cx: &mut Context<'_>) -> Served<Self> {
        let is_standalone = cx.scope() == Scope::Standalone;
        let env = cx.env();
        let discovery = env.shared.discovery.as_ref().filter(|_| is_standalone);
        let mut listeners = discovery
            .ok_or("ERR SENTINEL is not supported on this port; connect to that of listen.standalone")?
            .listeners();
        // The control thread learns of a stop a little later.
        let is_leaving = env.is_leaving() || env.shared.stop.phase() != Phase::Running;
        if is_leaving {
            listeners.own.withdraw();
        }
        let is_arriving = !is_leaving && !listeners.has_served && env.own.is_some();
        Ok(Self { name: env.facts.settings.cluster().id.clone(), node: env.facts.node, listeners, is_arriving })
    }

    /// As [`Sentinel::of`], for a request that names the master.
    fn named(cx: &mut Context<'_>, args: Args<'_>) -> Served<Self> {
        let sentinel = Self::of(cx)?;
        if sentinel.name.as_bytes() != &args[2] {
            return Err(format!("ERR No such master with that name; use the cluster's name, {}", sentinel.name).into());
        }
        Ok(sentinel)
    }

    fn own(&self) -> (NodeId, &Listener) {
        (self.node, &self.listeners.own)
    }

    fn others(&self) -> impl Iterator<Item = (NodeId, &Listener)> {
        self.listeners.others.iter().map(|(node, listener)| (*node, listener))
    }

    /// Iterates over the nodes that serve, this one first.
    fn serving(&self) -> impl Iterator<Item = (NodeId, &Listener)> {
        std::iter::once(self.own()).chain(self.others()).filter(|(_, listener)| listener.is_serving)
    }

    fn master(&self) -> Option<(NodeId, &Listener)> {
        match self.serving().next() {
            Some(first) => Some(senior(self.others().chain([self.own()])).unwrap_or(first)),
            None => self.is_arriving.then(|| self.own()),
        }
    }

    fn write_master(&self, out: &mut Encoder<'_, Vec<u8>>) {
        let (instance, flags) = self.master().map_or((self.own(), "master,s_down,o_down"), |master| (master, "master"));
        let other_count = self.listeners.others.len().to_string();
        let rest = [
            ("role-reported", "master"),
            ("num-slaves", "0"),
            ("num-other-sentinels", other_count.as_str()),
            ("quorum", "1"),
        ];
        write_instance(out, &self.name, instance, flags, &rest);
    }
}

fn master_address(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let sentinel = Sentinel::of(cx)?;
    if sentinel.name.as_bytes() != &args[2] {
        cx.reply(|out| out.null_array());
        return Ok(());
    }
    // Clients try their next sentinel after this code. Some give up after nil.
    let (_, master) =
        sentinel.master().ok_or("IDONTKNOW this node does not serve, and reaches none that does; ask another")?;
    cx.reply(|out| {
        out.array(2);
        out.text(&master.host);
        out.text(&master.port.to_string());
    });
    Ok(())
}

fn master(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let sentinel = Sentinel::named(cx, args)?;
    cx.reply(|out| sentinel.write_master(out));
    Ok(())
}

fn masters(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    let sentinel = Sentinel::of(cx)?;
    cx.reply(|out| {
        out.array(1);
        sentinel.write_master(out);
    });
    Ok(())
}

fn replicas(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    Sentinel::named(cx, args)?;
    cx.reply(|out| out.array(0));
    Ok(())
}

fn sentinels(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let sentinel = Sentinel::named(cx, args)?;
    cx.reply(|out| {
        out.array(sentinel.listeners.others.len());
        for (node, listener) in sentinel.others() {
            // Older versions of go-redis dial the name.
            let name = format!("{}:{}", listener.host, listener.port);
            let flags = if listener.is_serving { "sentinel" } else { "s_down,sentinel" };
            write_instance(out, &name, (node, listener), flags, &[]);
        }
    });
    Ok(())
}

fn check_quorum(cx: &mut Context<'_>, args: Args<'_>) -> Served {
    let count = Sentinel::named(cx, args)?.serving().count();
    if count == 0 {
        return Err("NOQUORUM 0 usable Sentinels; `quorate status` shows why no node serves".into());
    }
    cx.reply(|out| {
        out.simple(&format!("OK {count} usable Sentinels. Quorum and failover authorization can be reached"))
    });
    Ok(())
}

fn own_id(cx: &mut Context<'_>, _: Args<'_>) -> Served {
    let id = id_of(Sentinel::of(cx)?.node);
    cx.reply(|out| out.text(&id));
    Ok(())
}

fn id_of(node: NodeId) -> String {
    format!("{:040x}", node.0)
}

/// Predis reads the first five fields by position.
fn write_instance(
    out: &mut Encoder<'_, Vec<u8>>,
    name: &str,
    (node, listener): (NodeId, &Listener),
    flags: &str,
    rest: &[(&str, &str)],
) {
    let (port, id) = (listener.port.to_string(), id_of(node));
    let first = [
        ("name", name),
        ("ip", listener.host.as_str()),
        ("port", port.as_str()),
        ("runid", id.as_str()),
        ("flags", flags),
    ];
    out.map(first.len() + rest.len());
    for (field, value) in first.iter().chain(rest) {
        out.text(field);
        out.text(value);
    }
}
