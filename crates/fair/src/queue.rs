//! Orders the work of several tenants for one resource, by start-time fair queuing (Goyal, Vin and
//! Cheng, 1996).
//!
//! Each tenant has a position: the cost of its served work, divided by its weight. The tenant with
//! the lowest position goes next. A tenant that was idle starts at the position of the work that
//! was served last. So idle time earns no credit, and work on an idle resource leaves no lasting
//! debt.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The share of a tenant, relative to the other tenants that wait for the same resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Weight(u32);

impl Weight {
    /// The lowest weight, 1.
    pub const MIN: Self = Self(1);
    /// The weight of a tenant without a setting, 100.
    pub const DEFAULT: Self = Self(100);
    /// The highest weight, 10,000.
    pub const MAX: Self = Self(10_000);

    /// Returns `None` if the number is outside of [`MIN`](Self::MIN) to [`MAX`](Self::MAX).
    #[must_use]
    pub fn new(weight: u32) -> Option<Self> {
        (Self::MIN.0..=Self::MAX.0).contains(&weight).then_some(Self(weight))
    }

    /// The weight as a number.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// How far work with this cost moves the position of a tenant. The factor keeps the rounding
    /// error of the division small.
    fn distance(self, cost: u64) -> u128 {
        u128::from(cost) * u128::from(u32::MAX / self.0)
    }
}

impl Default for Weight {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// A queue for items of type `T`, which belong to tenants with keys of type `K`.
///
/// The items of one tenant keep their order. The caller chooses the unit of the cost, such as bytes
/// or nanoseconds. The caller also limits the length of the queue.
#[derive(Clone, Debug)]
pub struct Queue<K, T> {
    urgent: VecDeque<(K, T)>,
    tenants: BTreeMap<K, Tenant<T>>,
    /// The tenants that have items, in the order in which they are served.
    waiting: BTreeMap<Rank, K>,
    /// The highest position at which a tenant was served.
    position: u128,
    arrivals: u64,
    /// The value of `arrivals` at the last search for starving tenants.
    searched_at: u64,
    worked_since_search: Duration,
    len: usize,
    /// At this number of tenants, the queue forgets those without items and without debt.
    sweep_at: usize,
}

/// The position of a tenant, and a number that orders equal positions by arrival.
type Rank = (u128, u64);

#[derive(Clone, Debug)]
struct Tenant<T> {
    rank: Rank,
    /// Each item has the distance by which it moves the tenant's position.
    items: VecDeque<(u128, T)>,
}

const SWEEP_AT_MIN: usize = 64;
/// The duration of the work between two searches for starving tenants.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

impl<K, T> Default for Queue<K, T> {
    fn default() -> Self {
        Self {
            urgent: VecDeque::new(),
            tenants: BTreeMap::new(),
            waiting: BTreeMap::new(),
            position: 0,
            arrivals: 0,
            searched_at: 0,
            worked_since_search: Duration::ZERO,
            len: 0,
            sweep_at: SWEEP_AT_MIN,
        }
    }
}

impl<K: Ord + Copy, T> Queue<K, T> {
    /// Creates an empty queue.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds an item. If its cost is known only after the work, pass a lower bound here, and
    /// [`charge`](Self::charge) the rest later. A cost of 0 counts as 1.
    pub fn push(&mut self, key: K, weight: Weight, cost: u64, item: T) {
        self.len += 1;
        let item = (weight.distance(cost.max(1)), item);
        if let Some(tenant) = self.tenants.get_mut(&key).filter(|tenant| !tenant.items.is_empty()) {
            return tenant.items.push_back(item);
        }
        let position = self.position;
        self.change(key, |tenant| {
            tenant.rank.0 = tenant.rank.0.max(position);
            tenant.items.push_back(item);
        });
    }

    /// Adds an item that goes before all ordinary items, also before those of the same tenant.
    /// Urgent items cost nothing, so tenants must not be able to cause many of them.
    pub fn push_urgent(&mut self, key: K, item: T) {
        self.len += 1;
        self.urgent.push_back((key, item));
    }

    /// Takes the next item. Returns `None` only if the queue is empty.
    pub fn pop(&mut self) -> Option<(K, T)> {
        self.pop_where(|_, _| true)
    }

    /// Takes the next item that `can_start` accepts. Of each tenant's ordinary items, only the
    /// first is offered. A tenant that is passed over earns no credit.
    pub fn pop_where(&mut self, mut can_start: impl FnMut(K, &T) -> bool) -> Option<(K, T)> {
        if let Some(index) = self.urgent.iter().position(|(key, item)| can_start(*key, item)) {
            self.len -= 1;
            return self.urgent.remove(index);
        }
        let mut waiting = self.waiting.iter();
        let (&rank, &key) = waiting.find(|(_, key)| can_start(**key, self.first_of(**key)))?;
        let position = self.position.max(rank.0);
        self.position = position;
        self.len -= 1;
        self.change(key, |tenant| {
            let (distance, item) = tenant.items.pop_front()?;
            tenant.rank.0 = position + distance;
            Some((key, item))
        })
    }

    /// The item that [`pop`](Self::pop) would take.
    #[must_use]
    pub fn peek(&self) -> Option<(K, &T)> {
        let urgent = self.urgent.front().map(|(key, item)| (*key, item));
        urgent.or_else(|| self.waiting.values().next().map(|&key| (key, self.first_of(key))))
    }

    /// Adds to the cost of work that the tenant has received already.
    pub fn charge(&mut self, key: K, weight: Weight, cost: u64) {
        self.change(key, |tenant| tenant.rank.0 += weight.distance(cost));
    }

    /// Lets each tenant that has waited during 250 to 500 ms of work continue like a tenant that
    /// was idle. `worked` is the duration of all work since the last call.
    ///
    /// This suits short work whose cost is its measured time. If the thread stalls during such
    /// work, the tenant would otherwise wait until each of the others has worked for as long.
    pub fn forgive_starving(&mut self, worked: Duration) {
        self.worked_since_search += worked;
        if self.worked_since_search < SEARCH_INTERVAL {
            return;
        }
        let position = self.position;
        let in_debt = self.waiting.range((position + 1, 0)..);
        let starving: Vec<K> =
            in_debt.filter(|(rank, _)| rank.1 <= self.searched_at).map(|(_, key)| *key).collect();
        for key in starving {
            self.change(key, |tenant| tenant.rank.0 = position);
        }
        (self.searched_at, self.worked_since_search) = (self.arrivals, Duration::ZERO);
    }

    /// Keeps only those ordinary items of a tenant that `keep` accepts. The others cost nothing.
    pub fn retain_of(&mut self, key: K, mut keep: impl FnMut(&T) -> bool) {
        // The rank stays, because it also shows since when the tenant waits.
        let Some(tenant) = self.tenants.get_mut(&key) else { return };
        self.len -= tenant.items.len();
        tenant.items.retain(|(_, item)| keep(item));
        self.len += tenant.items.len();
        if tenant.items.is_empty() {
            self.waiting.remove(&tenant.rank);
        }
    }

    /// Forgets a tenant, and returns its items in their order.
    pub fn remove(&mut self, key: K) -> Vec<T> {
        let (own, others) = self.urgent.drain(..).partition(|(owner, _)| *owner == key);
        self.urgent = others;
        let mut items: Vec<T> = own.into_iter().map(|(_, item)| item).collect();
        if let Some(tenant) = self.tenants.remove(&key) {
            self.waiting.remove(&tenant.rank);
            items.extend(tenant.items.into_iter().map(|(_, item)| item));
        }
        self.len -= items.len();
        items
    }

    /// The number of items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// The number of ordinary items of one tenant.
    #[must_use]
    pub fn len_of(&self, key: K) -> usize {
        self.tenants.get(&key).map_or(0, |tenant| tenant.items.len())
    }

    /// The number of tenants that have ordinary items.
    #[must_use]
    pub fn waiting_tenants(&self) -> usize {
        self.waiting.len()
    }

    /// Whether the queue has no items.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    fn first_of(&self, waiting: K) -> &T {
        &self.tenants[&waiting].items[0].1
    }

    /// Changes a tenant, and keeps `waiting` in order.
    fn change<R>(&mut self, key: K, change: impl FnOnce(&mut Tenant<T>) -> R) -> R {
        let position = self.position;
        if self.tenants.len() >= self.sweep_at {
            self.tenants.retain(|_, tenant| !tenant.items.is_empty() || tenant.rank.0 > position);
            self.sweep_at = (2 * self.tenants.len()).max(SWEEP_AT_MIN);
        }
        let new = || Tenant { rank: (position, 0), items: VecDeque::new() };
        let tenant = self.tenants.entry(key).or_insert_with(new);
        self.waiting.remove(&tenant.rank);
        let result = change(tenant);
        self.arrivals += 1;
        tenant.rank.1 = self.arrivals;
        if !tenant.items.is_empty() {
            self.waiting.insert(tenant.rank, key);
        }
        result
    }
}
