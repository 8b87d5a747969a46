//! How long the balancer takes to plan 16,384 groups of three replicas on 1,000 nodes in 10 zones.

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use quorate_engine::control::balance::layout::{Holder, Placed, plan};
use quorate_engine::ids::{GroupId, NodeId};

fn placement(c: &mut Criterion) {
    let holder = |id: u16| Holder {
        id: NodeId(id),
        domains: [Some((id % 10).to_string()), Some(id.to_string())],
        takes_replicas: true,
        takes_leaders: true,
        leader_rank: 0,
    };
    let holders: Vec<Holder> = (0..1_000).map(holder).collect();
    let mut group = c.benchmark_group("placement");
    group.sample_size(10);
    for founders in [999, 500, 10] {
        let placed = |number: u16| {
            let nodes: Vec<NodeId> = (0..3).map(|copy| NodeId((number + copy) % founders)).collect();
            Placed {
                group: GroupId(number.into()),
                leader: Some(nodes[0]),
                nodes,
                uncopied: Vec::new(),
                moves_replicas: true,
                moves_leader: true,
                far: Vec::new(),
            }
        };
        let groups: Vec<Placed> = (0..16_384).map(placed).collect();
        group.bench_with_input(BenchmarkId::new("grow_from", founders), &groups, |b, groups| {
            b.iter(|| plan(&holders, black_box(groups)));
        });
    }
    group.finish();
}

criterion_group!(benches, placement);
criterion_main!(benches);
