// Package gen has no code of its own. Its subpackages are generated from the private protocols in proto/millrace, by
// `make generate`.
//
//	workv1      plans, sessions, gossip, and the calls to the store
//	factsv1     the coordinator's log and snapshots
//	bookmarkv1  stored bookmarks
//	journalv1   the header of a run's journal
//	originv1    the calls from the hosts of `run --ssh`
package gen
