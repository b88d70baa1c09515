//! The link of a node that lacks its model or an adapter. The answers about models are those of [`millrace_control::weights`].

use std::time::Instant;

use millrace_net::link::{Link, LinkReceiver};
use millrace_types::message::Frame;

use super::Links;

impl Links {
    pub(super) async fn serve_weights(&self, link: Link, mut receiver: LinkReceiver) {
        // A link that takes no more frames ends by itself.
        let _ = link.send_frame(&Frame::WeightsReady);
        loop {
            match receiver.receive().await {
                Some(Frame::WeightsQuery(query)) => {
                    let answer = self.downloads.lock().answer(self.dispatcher.gateway(), Instant::now(), link.hello(), &query);
                    let _ = link.send_frame(&Frame::WeightsAnswer(answer));
                }
                Some(Frame::AdapterRead(digest, file, offset)) => {
                    self.admin.own_copies.keeping.answer(&link, digest, file, offset).await;
                }
                _ => return,
            }
        }
    }
}
