"""Replays the transcripts of a group member. `proto/transcripts/README.md` specifies the steps.

The whole library runs unchanged, from its public API down to its gRPC channels. `world` replaces
the threads and the clock, `node` plays the other end of the channels, and `application` the loop.
"""
