//! A table with the nodes of each slot. The planner fills the table, and every lookup reads it.
//! Programs can store the table and send it.
//!
//! A table has one row per slot, and each row has one or several distinct nodes (*replicas*). The
//! first node is the slot's owner. A node does not have to be a single machine: one table can
//! assign slots to groups of machines, and a second table can assign the groups to machines.
//!
//! The *version* counts the changes of the table, so that readers can tell which table is newer.
//! Each slot has an *epoch* that counts the changes of the slot. If a client sends the epoch with
//! each request, the owner can tell whether the slot has changed since the client got its table.
//! The owner then has to refuse the request only if this slot has changed.
//!
//! Only a [`Step`] changes a table. Each step names the version of the table to which it applies.

use std::{collections::BTreeSet, fmt};

use crate::{
    key::{SLOTS_MAX, Slot},
    node::{NODES_MAX, NodeId},
    planner::Step,
};

/// Maximum number of nodes in one row. A row has the nodes of one slot.
pub const REPLICAS_MAX: u8 = 8;

/// The value of a vacant cell.
pub(crate) const VACANT: u16 = u16::MAX;

/// The nodes of each slot. Memory: 2 bytes for each replica of each slot, plus 4 bytes per slot and
/// 8 bytes per node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    pub(crate) version: u64,
    pub(crate) replicas: u8,
    /// The nodes that `cells` refers to, ordered by id.
    pub(crate) nodes: Vec<NodeId>,
    /// The nodes of all rows, one row after the other, as indices into `nodes`. A row has the nodes
    /// of one slot.
    pub(crate) cells: Vec<u16>,
    pub(crate) epochs: Vec<u32>,
}

/// Why a table is invalid or cannot be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableError {
    /// The number of rows is invalid.
    Rows(usize),
    /// The number of replicas is invalid.
    Replicas(usize),
    /// The table has too many nodes.
    Nodes(usize),
    /// Two rows have different numbers of nodes.
    Shape(Slot),
    /// A node occurs twice in a row.
    Twice {
        /// The slot of the row.
        slot: Slot,
        /// The node that occurs twice.
        node: NodeId,
    },
    /// The [`Step`] applies to another version of the table.
    Version {
        /// The table's version.
        table: u64,
        /// The version to which the step applies.
        step: u64,
    },
    /// The slot does not exist.
    NoSuchSlot(Slot),
    /// The [`Step`] moves a slot away from a node that does not have the slot.
    NotThere(Slot),
    /// The [`Step`] changes more than one replica of a slot.
    ChangedTwice(Slot),
    /// The version or an epoch has reached its maximum.
    Exhausted,
}

impl fmt::Display for TableError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rows(rows) => {
                write!(f, "{rows} rows: the number must be between 1 and {SLOTS_MAX}")
            }
            Self::Replicas(replicas) => {
                write!(f, "{replicas} replicas: the number must be between 1 and {REPLICAS_MAX}")
            }
            Self::Nodes(nodes) => write!(f, "{nodes} nodes: at most {NODES_MAX} are possible"),
            Self::Shape(slot) => {
                write!(f, "slot {slot} has a different number of replicas than the table")
            }
            Self::Twice { slot, .. } => write!(f, "slot {slot} has the same node twice"),
            Self::Version { table, step } => {
                write!(f, "the step applies to version {step}, but the table has version {table}")
            }
            Self::NoSuchSlot(slot) => write!(f, "slot {slot} does not exist"),
            Self::NotThere(slot) => {
                write!(f, "the step moves slot {slot} from a node that does not have it")
            }
            Self::ChangedTwice(slot) => write!(f, "slot {slot} is changed twice in one step"),
            Self::Exhausted => f.write_str("the version or an epoch has reached its maximum"),
        }
    }
}

impl std::error::Error for TableError {}

impl Table {
    /// Creates a table of version 0 in which every place is vacant. Each row has one *place* for
    /// each replica.
    ///
    /// # Errors
    /// If the number of rows or replicas is zero or too large.
    pub fn vacant(rows: u32, replicas: u8) -> Result<Self, TableError> {
        Self::check_shape(rows as usize, usize::from(replicas))?;
        Ok(Self {
            version: 0,
            replicas,
            nodes: Vec::new(),
            cells: vec![VACANT; rows as usize * usize::from(replicas)],
            epochs: vec![0; rows as usize],
        })
    }

    /// Creates a table of version 0 from these rows. All rows must have the same length.
    ///
    /// # Errors
    /// If the number of rows or replicas is zero or too large, if rows differ in length, or if a
    /// row has a node twice.
    pub fn from_rows(rows: &[Vec<NodeId>]) -> Result<Self, TableError> {
        let replicas = rows.first().map_or(0, Vec::len);
        Self::check_shape(rows.len(), replicas)?;
        let named: BTreeSet<NodeId> = rows.iter().flatten().copied().collect();
        let nodes: Vec<NodeId> = named.into_iter().collect();
        if nodes.len() > NODES_MAX {
            return Err(TableError::Nodes(nodes.len()));
        }
        let mut cells = Vec::with_capacity(rows.len() * replicas);
        for (slot, row) in (0..).map(Slot).zip(rows) {
            if row.len() != replicas {
                return Err(TableError::Shape(slot));
            }
            for (place, node) in row.iter().enumerate() {
                if row[..place].contains(node) {
                    return Err(TableError::Twice { slot, node: *node });
                }
                cells.push(nodes.binary_search(node).map_or(VACANT, |index| index as u16));
            }
        }
        Ok(Self { version: 0, replicas: replicas as u8, nodes, cells, epochs: vec![0; rows.len()] })
    }

    pub(crate) fn check_shape(rows: usize, replicas: usize) -> Result<(), TableError> {
        if rows == 0 || rows > SLOTS_MAX as usize {
            return Err(TableError::Rows(rows));
        }
        if replicas == 0 || replicas > usize::from(REPLICAS_MAX) {
            return Err(TableError::Replicas(replicas));
        }
        Ok(())
    }

    /// The table's version, which counts the changes of the table.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The number of slots.
    #[must_use]
    pub fn rows(&self) -> u32 {
        self.epochs.len() as u32
    }

    /// The number of nodes that each slot should have.
    #[must_use]
    pub fn replicas(&self) -> u8 {
        self.replicas
    }

    /// The nodes that have at least one slot, ordered by id.
    #[must_use]
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// The first node of a slot. `None` if the first place is vacant, or if the slot does not
    /// exist.
    #[must_use]
    #[inline]
    pub fn owner(&self, slot: Slot) -> Option<NodeId> {
        let cell = self.cells.get(slot.0 as usize * usize::from(self.replicas))?;
        self.nodes.get(usize::from(*cell)).copied()
    }

    /// The nodes of a slot, without vacant places.
    pub fn row(&self, slot: Slot) -> impl Iterator<Item = NodeId> + '_ {
        self.places(slot).iter().filter_map(|cell| self.nodes.get(usize::from(*cell)).copied())
    }

    /// The slot's epoch, which counts the changes of the slot. `None` if the slot does not exist.
    #[must_use]
    pub fn epoch(&self, slot: Slot) -> Option<u32> {
        self.epochs.get(slot.0 as usize).copied()
    }

    /// The number of slots of a node.
    #[must_use]
    pub fn load(&self, node: NodeId) -> u32 {
        match self.nodes.binary_search(&node) {
            Ok(index) => {
                self.cells.iter().filter(|cell| usize::from(**cell) == index).count() as u32
            }
            Err(_) => 0,
        }
    }

    /// The memory that the table uses.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.cells.len() * 2 + self.epochs.len() * 4 + self.nodes.len() * 8
    }

    fn places(&self, slot: Slot) -> &[u16] {
        let first = slot.0 as usize * usize::from(self.replicas);
        self.cells.get(first..first + usize::from(self.replicas)).unwrap_or_default()
    }

    /// Applies a [`Step`] completely or not at all.
    ///
    /// # Errors
    /// If the step is for another version of the table, or does not fit the table.
    pub fn apply(&mut self, step: &Step) -> Result<(), TableError> {
        if step.version != self.version {
            return Err(TableError::Version { table: self.version, step: step.version });
        }
        let version = self.version.checked_add(1).ok_or(TableError::Exhausted)?;
        let mut after = self.clone();
        after.version = version;
        let mut changed = vec![false; self.epochs.len()];
        let mut joined: BTreeSet<NodeId> = self.nodes.iter().copied().collect();
        joined.extend(step.moves.iter().map(|change| change.to));
        // Each cell is an index into a list of nodes. During the changes, this list contains both
        // the old and the new nodes.
        let union: Vec<NodeId> = joined.into_iter().collect();
        if union.len() > NODES_MAX {
            return Err(TableError::Nodes(union.len()));
        }
        after.renumber(union);
        for change in &step.moves {
            let row = change.slot.0 as usize;
            let replicas = usize::from(self.replicas);
            let Some(epoch) = after.epochs.get_mut(row) else {
                return Err(TableError::NoSuchSlot(change.slot));
            };
            let new_row = self.places(change.slot).iter().all(|cell| *cell == VACANT);
            if changed[row] && !(new_row && change.from.is_none()) {
                return Err(TableError::ChangedTwice(change.slot));
            }
            if !changed[row] {
                *epoch = epoch.checked_add(1).ok_or(TableError::Exhausted)?;
            }
            changed[row] = true;
            let to = index_of(&after.nodes, change.to);
            let from = change.from.map_or(VACANT, |from| index_of(&after.nodes, from));
            if change.from.is_some() && from == VACANT {
                return Err(TableError::NotThere(change.slot));
            }
            let cells = &mut after.cells[row * replicas..(row + 1) * replicas];
            if cells.contains(&to) {
                return Err(TableError::Twice { slot: change.slot, node: change.to });
            }
            match cells.iter_mut().find(|cell| **cell == from) {
                Some(cell) => *cell = to,
                None => return Err(TableError::NotThere(change.slot)),
            }
        }
        let mut used = vec![false; after.nodes.len()];
        for cell in &after.cells {
            if let Some(used) = used.get_mut(usize::from(*cell)) {
                *used = true;
            }
        }
        let left =
            after.nodes.iter().zip(used).filter(|(_, used)| *used).map(|(node, _)| *node).collect();
        after.renumber(left);
        *self = after;
        Ok(())
    }

    /// Replaces the list of nodes, and adapts the indices in the cells. The new list must be
    /// ordered by id, and must contain all nodes in use.
    fn renumber(&mut self, nodes: Vec<NodeId>) {
        let places: Vec<u16> = self.nodes.iter().map(|node| index_of(&nodes, *node)).collect();
        for cell in &mut self.cells {
            *cell = places.get(usize::from(*cell)).copied().unwrap_or(VACANT);
        }
        self.nodes = nodes;
    }
}

fn index_of(nodes: &[NodeId], node: NodeId) -> u16 {
    nodes.binary_search(&node).ok().and_then(|index| u16::try_from(index).ok()).unwrap_or(VACANT)
}
