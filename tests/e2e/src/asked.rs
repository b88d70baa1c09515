//! Requests whose undisturbed answers are known, so that they can be asked again while something is lost.

use std::net::SocketAddr;

use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::stream::{Answer, End, Events};
use crate::{WAIT_MAX, process};

/// Streamed requests and their undisturbed answers.
pub struct Asked {
    /// Whom they are asked of.
    pub at: SocketAddr,
    path: &'static str,
    /// What is asked, but for the salt.
    pub bodies: Vec<Value>,
    /// What is answered when nobody disturbs.
    pub answers: Vec<Answer>,
}

impl Asked {
    /// Asks everything at once.
    ///
    /// # Panics
    /// When an answer is not whole.
    pub async fn undisturbed(at: SocketAddr, path: &'static str, bodies: Vec<Value>) -> Self {
        let mut asked = Self { at, path, bodies, answers: Vec::new() };
        let running: Vec<_> = (0..asked.bodies.len()).map(|n| asked.start(n, "undisturbed", 0).1).collect();
        for (n, running) in running.into_iter().enumerate() {
            let answer = running.await.expect("a client does not stop");
            assert_eq!(answer.end, End::Whole, "undisturbed {n}");
            asked.answers.push(answer);
        }
        asked
    }

    /// Streams answer `n`; the channel says when `before` tokens are there, at 0 as soon as it is asked for. The salt keeps rounds from
    /// finding each other's blocks.
    pub fn start(&self, n: usize, salt: &str, before: usize) -> (oneshot::Receiver<()>, JoinHandle<Answer>) {
        let (at, path, mut body) = (self.at, self.path, self.bodies[n].clone());
        body["cache_salt"] = json!(salt);
        let (ready, is_ready) = oneshot::channel();
        let task = tokio::spawn(async move {
            let (mut events, mut answer) = (Events::ask(at, path, &body, None), Answer::default());
            while answer.ids.len() < before {
                match events.next().await {
                    Ok(Some(event)) => answer.add(event),
                    other => return Answer { end: End::Broken(format!("{other:?} before anything was lost")), ..answer },
                }
            }
            // Nobody may be waiting for that.
            let _ = ready.send(());
            events.collect(answer).await
        });
        (is_ready, task)
    }

    /// Waits for the first answers in their order: to a client they must be the undisturbed ones.
    ///
    /// # Panics
    /// When one is not, or hangs.
    pub async fn same(&self, what: &str, running: Vec<JoinHandle<Answer>>) {
        self.checked(what, running).await;
    }

    /// Runs so many `streams`, which take the bodies in turn, and sends the signal to the process once each has `before` tokens.
    /// Returns the answers. The bodies must ask for `millrace_timings`.
    ///
    /// # Errors
    /// No answer moved to another attempt, so the signal missed its moment.
    ///
    /// # Panics
    /// When an answer is not the undisturbed one, moved or not.
    pub async fn interrupt(
        &self,
        what: &str,
        (streams, before): (usize, usize),
        (signal, pid): (&str, u32),
    ) -> Result<Vec<Answer>, String> {
        let start = |n: usize| self.start(n % self.bodies.len(), &format!("{what}, stream {n}"), before);
        let (ready, running): (Vec<_>, Vec<_>) = (0..streams).map(start).unzip();
        for ready in ready {
            // One that ended early says why below.
            drop(ready.await);
        }
        assert!(process::signal(signal, pid), "{what}: no process {pid}");
        let answers = self.checked(what, running).await;
        if answers.iter().any(Answer::moved) { Ok(answers) } else { Err("the node had no unfinished answer".into()) }
    }

    async fn checked(&self, what: &str, running: Vec<JoinHandle<Answer>>) -> Vec<Answer> {
        let mut answers = Vec::new();
        for (n, (running, undisturbed)) in running.into_iter().zip(self.answers.iter().cycle()).enumerate() {
            let answer = timeout(WAIT_MAX, running).await.unwrap_or_else(|_| panic!("{what}: stream {n} hangs"));
            let answer = answer.expect("a client does not stop");
            answer.same(undisturbed).unwrap_or_else(|why| panic!("{what}: stream {n}: {why}: {}", answer.timings));
            answers.push(answer);
        }
        answers
    }
}
