package gossip

import "fmt"

// Role is a member's function in the cluster.
type Role string

// The roles.
const (
	// Coordinator owns a ledger, and serves clients and workers.
	Coordinator Role = "coordinator"
	// Worker runs batches.
	Worker Role = "worker"
)

// State is the failure detector's view of a member.
type State uint8

// The states.
const (
	// Unknown means that gossip has never seen the member, or has forgotten it some time after
	// it died or left.
	Unknown State = iota
	// Alive means that the member answers probes.
	Alive
	// Suspect means that the member missed a probe, and can still refute the suspicion.
	Suspect
	// Dead means that the member didn't refute a suspicion in time.
	Dead
	// Left means that the member left gracefully.
	Left
)

// String returns the state's name.
func (s State) String() string {
	names := [...]string{Unknown: "unknown", Alive: "alive", Suspect: "suspect", Dead: "dead", Left: "left"}
	if int(s) < len(names) {
		return names[s]
	}
	return fmt.Sprintf("State(%d)", s)
}

// LogName is the random name of a coordinator's log. Different stores have different names.
type LogName = [16]byte

// Member is one process in the cluster. A restarted process is a new member with the same name
// and a higher incarnation.
type Member struct {
	// Name is chosen by the operator.
	Name string
	// Incarnation identifies the process. It increases with every start.
	Incarnation uint64
	// Role is Coordinator or Worker.
	Role Role
	// LeaderTerm is the term in which a coordinator is the leader, or 0 if it isn't.
	LeaderTerm uint64
	// LeaderLogName names the log that a coordinator leads. It is zero if LeaderTerm is 0.
	LeaderLogName LogName
	// GRPCAddresses are the "host:port" addresses of a coordinator's gRPC server, best first.
	GRPCAddresses []string
	// GossipAddress is the member's gossip address as "host:port".
	GossipAddress string
	// Slots is the number of batches that a worker runs at once.
	Slots int
	// Zone is the member's location, such as a rack.
	Zone string
	// Version is the version of Millrace that the member runs.
	Version string
	// State is the failure detector's view of the member.
	State State
}
