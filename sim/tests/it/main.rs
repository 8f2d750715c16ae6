//! Integration tests of the simulator. One binary, so that they link once.

mod injected_bugs;
mod lab;
mod replay;
mod replay_formats;
mod replay_spreadsheets;
mod seeds;
mod sharing;
