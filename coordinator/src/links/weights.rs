//! The link of a node that lacks its model. The answers are those of [`millrace_control::weights`].

use std::time::Instant;

use millrace_net::link::{Link, LinkReceiver};
use millrace_types::message::Frame;

use super::Links;

impl Links {
    pub(super) async fn serve_weights(&self, link: Link, mut receiver: LinkReceiver) {
        // A link that takes no more frames ends by itself.
        let _ = link.send_frame(&Frame::WeightsReady);
        while let Some(Frame::WeightsQuery(query)) = receiver.receive().await {
            let answer = self.downloads.lock().answer(self.dispatcher.gateway(), Instant::now(), link.hello(), &query);
            let _ = link.send_frame(&Frame::WeightsAnswer(answer));
        }
    }
}
