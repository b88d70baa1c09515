//! Processes run as pods: stable host names, a new IP address at each start, role certificates and volumes that can be lost.

mod auto_join;
mod certificates;
mod names;
mod pods;
