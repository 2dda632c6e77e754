//! The options and the output of each command, against real nodes or the fake cluster.

mod apply;
mod command;
mod confirmation;
mod connection;
mod damage;
mod demo;
mod dev;
mod group_command;
mod groups;
mod history;
mod inputs;
mod links;
mod offline;
mod open_files;
mod pipes;
mod queues;
mod serve;
mod support;
mod systemd;
mod text;
