package agent

import (
	"bytes"

	"github.com/millrace/millrace/worker/session"
)

// Cluster decides which coordinators a worker may attach to. In each method, remote is the remote address of the
// session's connection. The methods must not block or call the agent.
type Cluster interface {
	// RequiredLog returns the name of the log that the coordinator must lead, or nil if any log is acceptable.
	RequiredLog(remote string) []byte
	// Attached records that the coordinator, which leads the given log, has accepted the worker.
	Attached(remote string, log []byte)
	// Redirected records that the coordinator has named another one as the leader.
	Redirected(remote, leader string)
}

// anyCluster is the Cluster of a worker that accepts any coordinator.
type anyCluster struct{}

func (anyCluster) RequiredLog(string) []byte { return nil }
func (anyCluster) Attached(string, []byte)   {}
func (anyCluster) Redirected(string, string) {}

// Follow reports that a leader was elected for a term of a log. If the worker is connected to the leader of an
// earlier term of the same log, it disconnects, because that leader may not have noticed that it was deposed.
func (a *Agent) Follow(log []byte, term uint64) {
	a.post(func() {
		if a.logName == nil || bytes.Equal(log, a.logName) {
			a.step(session.Led{Term: term})
		}
	})
}
