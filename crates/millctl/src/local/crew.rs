//! The running processes of a machine. One more may come, or one may go, while the others run.

use anyhow::{Context, Result};
use millrace_types::message::Role;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::Say;
use super::process::{Board, Keeper, Order, Spec, State};
use crate::exit::Exit;

/// Orders to one process that wait.
const ORDERS_MAX: usize = 4;

struct Kept {
    name: String,
    kind: Role,
    orders: mpsc::Sender<Order>,
    task: JoinHandle<()>,
}

/// Everybody who keeps a process. Dropped with the runtime's tasks, its processes are killed.
pub struct Crew {
    /// How all processes are.
    pub board: Board,
    kept: Mutex<Vec<Kept>>,
    say: Say,
}

impl Crew {
    pub fn new(say: Say) -> Self {
        Self { board: Board::new(Vec::new()), kept: Mutex::default(), say }
    }

    pub fn start(&self, spec: Spec) {
        let (orders, inbox) = mpsc::channel(ORDERS_MAX);
        let (name, kind) = (spec.name.clone(), spec.kind);
        let mut kept = self.kept.lock();
        self.board.send_modify(|states| states.push(State::new(&name, kind)));
        let index = self.board.borrow().len() - 1;
        let task = tokio::spawn(Keeper::new(spec, index, self.board.clone(), inbox, self.say.clone()).run());
        kept.push(Kept { name, kind, orders, task });
    }

    /// A process is needed no more: it is stopped and not started again.
    pub(crate) async fn dismiss(&self, name: &str) {
        self.board.send_modify(|states| {
            states.iter_mut().filter(|state| state.name == name).for_each(|state| state.dismissed = true);
        });
        // It may have ended by itself.
        let _ = self.order(name, Order::Stop).await;
    }

    pub async fn order(&self, name: &str, order: Order) -> Result<()> {
        let orders = self.kept.lock().iter().rev().find(|kept| kept.name == name).map(|kept| kept.orders.clone());
        let orders = orders.ok_or_else(|| Exit::NotFound.error(format!("no process {name:?}")))?;
        orders.send(order).await.with_context(|| format!("{name} is not kept any more"))
    }

    /// Gives an order to every process of these kinds, unless it has too many waiting.
    pub(crate) fn order_all(&self, kinds: &[Role], order: Order) {
        for kept in self.kept.lock().iter().filter(|kept| kinds.contains(&kept.kind)) {
            let _ = kept.orders.try_send(order);
        }
    }

    /// Stops everybody, nodes first, and waits for it.
    pub async fn stop(&self) {
        let kept = std::mem::take(&mut *self.kept.lock());
        let (coordinators, nodes): (Vec<_>, Vec<_>) = kept.into_iter().partition(|kept| kept.kind == Role::Coordinator);
        for group in [nodes, coordinators] {
            for kept in &group {
                // A keeper that has ended already has nothing to stop.
                let _ = kept.orders.send(Order::Stop).await;
            }
            for kept in group {
                let _ = kept.task.await;
            }
        }
    }
}
