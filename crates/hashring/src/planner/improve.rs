//! Removes unnecessary moves that the planner added because of zones. To find these moves, the
//! planner searches for cycles with a negative cost, as in a minimum-cost flow problem.
//!
//! In the graph of this flow, an edge from one node to another is a possible move of a slot. Call a
//! node *original* if it had the slot before the plan. A move costs:
//!
//! - 1 from an original node to a node that is not original,
//! - −1 in the opposite direction,
//! - 0 in all other cases.
//!
//! Some nodes can lose a slot and stay within their bounds, and other nodes can gain a slot and
//! stay within their bounds. A special vertex links these two sets of nodes. The planner finds a
//! cycle with a negative cost and carries out its moves. It repeats this until no negative cycle is
//! left.
//!
//! This step runs only if a plan has more moves than the bounds require. The step does only a
//! limited amount of work. Most plans have nothing to improve.

use super::{Reason, problem::Problem};

/// Maximum number of edges that the planner examines in total. After this number of edges, the plan
/// stays as it is.
const EDGES_MAX: u64 = 20_000_000;
/// Maximum number of failed cycles before the planner stops searching. A cycle fails if two of its
/// moves block each other.
const CONFLICTS_MAX: u32 = 32;

/// Maximum number of vertices in the graph. With more vertices, the first passes over the graph
/// would already reach `EDGES_MAX`. This maximum also limits the memory: each pair of vertices
/// takes 12 bytes.
const VERTICES_MAX: usize = 1_100;
/// The value of `cell` for edges that move no slot. These are the edges from and to the special
/// vertex (see the module's documentation).
const NO_CELL: u32 = u32::MAX;

#[derive(Clone, Copy)]
struct Edge {
    cost: i8,
    cell: u32,
}

/// The edges between all pairs of vertices, as a matrix. The last vertex is the special vertex,
/// which does not represent a node.
struct Graph {
    vertices: usize,
    edges: Vec<Option<Edge>>,
    work: u64,
}

pub(super) fn improve(problem: &mut Problem) {
    if problem.ids.len() >= VERTICES_MAX {
        return;
    }
    let mut work = 0;
    let mut conflicts = 0;
    let mut banned: Vec<(usize, usize)> = Vec::new();
    while problem.changes() > problem.changes_least {
        let mut graph = Graph::new(problem, &banned);
        let cycle = graph.gaining_cycle(EDGES_MAX.saturating_sub(work));
        work += graph.work;
        let Some(cycle) = cycle else { return };
        match carry_out(problem, &cycle) {
            Ok(()) => banned.clear(),
            Err(link) if conflicts < CONFLICTS_MAX => {
                conflicts += 1;
                banned.push(link);
            }
            Err(_) => return,
        }
    }
}

/// How a move changes the number of replicas that the plan must copy. Add 1 if `to` did not have
/// the slot before the plan. Subtract 1 if `from` did not have the slot before the plan.
fn cost(problem: &Problem, cell: usize, from: usize, to: usize) -> i8 {
    let row = &problem.before[problem.places(cell / problem.replicas)];
    i8::from(!row.contains(&(to as u16))) - i8::from(!row.contains(&(from as u16)))
}

impl Graph {
    fn new(problem: &Problem, banned: &[(usize, usize)]) -> Self {
        let nodes = problem.ids.len();
        let vertices = nodes + 1;
        let mut graph = Graph {
            vertices,
            edges: vec![None; vertices * vertices],
            work: (vertices * vertices) as u64,
        };
        let mut unmoved = vec![Vec::new(); nodes];
        for (cell, node) in problem.cells.iter().enumerate() {
            let node = usize::from(*node);
            if node >= nodes || problem.fixed[cell] {
                continue;
            }
            if problem.before[problem.places(cell / problem.replicas)]
                == problem.cells[problem.places(cell / problem.replicas)]
            {
                unmoved[node].push(cell);
                continue;
            }
            for to in problem.takers() {
                graph.work += 1;
                if problem.fits(cell, to) && !banned.contains(&(cell, to)) {
                    graph.offer(
                        node,
                        to,
                        Edge { cost: cost(problem, cell, node, to), cell: cell as u32 },
                    );
                }
            }
        }
        // A slot that the plan has not changed always costs 1 to move. These slots are
        // interchangeable, so the graph needs only one of them per pair of nodes.
        for (node, cells) in unmoved.iter().enumerate() {
            let mut open: Vec<usize> =
                problem.takers().filter(|to| graph.edges[node * vertices + to].is_none()).collect();
            for cell in cells {
                graph.work += open.len() as u64;
                open.retain(|to| {
                    let found = problem.fits(*cell, *to) && !banned.contains(&(*cell, *to));
                    if found {
                        graph.offer(node, *to, Edge { cost: 1, cell: *cell as u32 });
                    }
                    !found
                });
                if open.is_empty() {
                    break;
                }
            }
        }
        for node in problem.takers() {
            let free = Edge { cost: 0, cell: NO_CELL };
            if problem.load[node] > problem.bounds[node].least {
                graph.offer(nodes, node, free);
            }
            if problem.load[node] < problem.bounds[node].most {
                graph.offer(node, nodes, free);
            }
        }
        graph
    }

    fn offer(&mut self, from: usize, to: usize, edge: Edge) {
        let known = &mut self.edges[from * self.vertices + to];
        if known.is_none_or(|known| edge.cost < known.cost) {
            *known = Some(edge);
        }
    }

    /// Finds a cycle of moves whose total cost is negative. Uses the Bellman-Ford algorithm, with
    /// every vertex as a source.
    fn gaining_cycle(&mut self, work_max: u64) -> Option<Vec<(usize, usize, usize)>> {
        let vertices = self.vertices;
        let mut distance = vec![0_i32; vertices];
        let mut before: Vec<Option<usize>> = vec![None; vertices];
        loop {
            let mut changed = false;
            for from in 0..vertices {
                for to in 0..vertices {
                    let Some(edge) = self.edges[from * vertices + to] else { continue };
                    let reached = distance[from] + i32::from(edge.cost);
                    if reached < distance[to] {
                        distance[to] = reached;
                        before[to] = Some(from);
                        changed = true;
                    }
                }
            }
            self.work += (vertices * vertices) as u64;
            if !changed || self.work > work_max {
                return None;
            }
            if let Some(cycle) = cycle(&before) {
                let moves = cycle.windows(2).filter_map(|pair| {
                    let edge = self.edges[pair[0] * vertices + pair[1]]?;
                    (edge.cell != NO_CELL).then_some((edge.cell as usize, pair[0], pair[1]))
                });
                return Some(moves.collect());
            }
        }
    }
}

/// Finds a cycle in the predecessor links. Returns its vertices in order, with the first one
/// repeated at the end.
fn cycle(before: &[Option<usize>]) -> Option<Vec<usize>> {
    let mut seen = vec![usize::MAX; before.len()];
    for start in 0..before.len() {
        let mut at = start;
        while seen[at] == usize::MAX {
            seen[at] = start;
            match before[at] {
                Some(next) => at = next,
                None => break,
            }
        }
        if seen[at] == start && before[at].is_some() {
            let mut around = vec![at];
            let mut next = before[at]?;
            while next != at {
                around.push(next);
                next = before[next]?;
            }
            around.push(at);
            around.reverse();
            return Some(around);
        }
    }
    None
}

/// Carries out all moves of a cycle, or none. Two moves of the same row can block each other. In
/// that case, the function returns the move that did not fit.
fn carry_out(problem: &mut Problem, cycle: &[(usize, usize, usize)]) -> Result<(), (usize, usize)> {
    for (done, (cell, _, to)) in cycle.iter().enumerate() {
        if problem.fits(*cell, *to) {
            problem.vacate(*cell, Reason::MakesRoom);
            problem.put(*cell, *to);
            continue;
        }
        for (cell, from, _) in cycle[..done].iter().rev() {
            problem.vacate(*cell, Reason::MakesRoom);
            problem.put(*cell, *from);
        }
        return Err((*cell, *to));
    }
    Ok(())
}
