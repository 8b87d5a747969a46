//! Publish and subscribe.

use quorate_client::wire::{Audience, Publish};
use quorate_resp::Args;
use quorate_resp::plan::PlanError;
use quorate_resp::table::needs::{Need, only};
use quorate_resp::table::{Barrier, CommandRow, Property, public};

use super::{Context, Family, Handler, Served};
use crate::context::pubsub::Kind;
use crate::cpu::connections::scope::Scope;
use crate::cpu::subscriptions::counts::Query;

pub(super) static FAMILY: Family = Family::of(ROWS);

static ROWS: &[CommandRow] = &[
    public("subscribe")
        .handler(&Handler(|cx, args| cx.subscribe(Kind::Channel, b"", args)))
        .needs(|args, check| only(args.iter().skip(1).map(Need::Channel), check)),
    public("psubscribe")
        .handler(&Handler(|cx, args| cx.subscribe(Kind::Pattern, b"", args)))
        .needs(|args, check| only(args.iter().skip(1).map(Need::ChannelPattern), check)),
    public("ssubscribe")
        .properties(&[Property::ShardChannels])
        .handler(&Handler(|cx, args| cx.subscribe(Kind::Shard, b"", args)))
        .needs(|args, check| only(args.iter().skip(1).map(Need::Channel), check)),
    public("unsubscribe").handler(&Handler(|cx, args| unsubscribe(cx, Kind::Channel, args))),
    public("punsubscribe").handler(&Handler(|cx, args| unsubscribe(cx, Kind::Pattern, args))),
    public("sunsubscribe").handler(&Handler(|cx, args| unsubscribe(cx, Kind::Shard, args))),
    publication("publish").handler(&Handler(|cx, args| publish(cx, Audience::Channel, args))),
    publication("spublish").handler(&Handler(|cx, args| publish(cx, Audience::Shard, args))),
    public("pubsub|channels").handler(&Handler(|cx, args| count(cx, &channels(false, args)))),
    public("pubsub|shardchannels").handler(&Handler(|cx, args| count(cx, &channels(true, args)))),
    public("pubsub|numsub").handler(&Handler(|cx, args| count(cx, &subscribers(false, args)))),
    public("pubsub|shardnumsub").handler(&Handler(|cx, args| count(cx, &subscribers(true, args)))),
    public("pubsub|numpat").handler(&Handler(|cx, _| count(cx, &Query::Patterns))),
];

/// A subscriber must see the writes sent before the message.
const fn publication(name: &str) -> CommandRow {
    public(name)
        .properties(&[Property::Publishes])
        .barrier(Barrier::Writes)
        .needs(|args, check| only([Need::Channel(&args[1])], check))
}

fn unsubscribe(cx: &mut Context<'_>, kind: Kind, args: Args<'_>) -> Served {
    cx.unsubscribe(kind, args);
    Ok(())
}

fn publish(cx: &mut Context<'_>, audience: Audience, args: Args<'_>) -> Served {
    let scope = cx.scope();
    if scope == Scope::Standalone {
        PlanError::check_standalone_channel(&args[1])?;
    }
    let count = match scope {
        // As in Redis Cluster.
        Scope::Shard => cx.env().shared.channels.audience(audience, &args[1]),
        Scope::Cluster | Scope::Standalone => cx.env().shared.audience(audience, &args[1]),
    };
    cx.publish(&Publish { audience, channel: &args[1], payload: &args[2] });
    cx.reply(|out| out.count(count as u64));
    Ok(())
}

fn count(cx: &mut Context<'_>, query: &Query) -> Served {
    cx.count_subscriptions(&query.encode());
    Ok(())
}

fn channels(is_sharded: bool, args: Args<'_>) -> Query {
    Query::Channels { is_sharded, pattern: args.get(2).map(<[u8]>::to_vec) }
}

fn subscribers(is_sharded: bool, args: Args<'_>) -> Query {
    Query::Subscribers { is_sharded, names: args.iter().skip(2).map(<[u8]>::to_vec).collect() }
}
