// Package quipu is the Go client of the Quipu log server.
//
// [Connect] returns a [Client], which creates topics, groups and queues, and has one method for
// each way to use them:
//
//   - [Client.Send] stores one record, and a [Producer] stores many. Both store each record once.
//   - [Client.Append] stores records of a key if a condition holds, as event sourcing needs.
//   - [Client.Consume] reads as a member of a consumer group.
//   - [Client.Replay] and [Client.Follow] read from an offset or a time, without a group.
//   - [Client.Work] processes the jobs of a queue.
//   - [Client.Transact] and [Client.Transform] make several changes together.
//   - [Client.Request] and [Client.Reply] implement request and reply.
//
// The client retries calls while a node is down, if that is safe. Test its errors with [errors.Is]
// against values such as [ErrNotFound]. For all other calls of the API, pass the client to a
// constructor of the package quipu/v1. The package quipu/quiputest starts a server for tests.
package quipu
