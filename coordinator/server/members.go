package server

import (
	"context"
	"sync"

	"github.com/millrace/millrace/internal/cluster/gossip"
)

// members queues the membership changes from gossip, because the coordinator may handle them more slowly than they
// arrive. It keeps only the latest change for each process.
type members struct {
	self    string // this coordinator's name
	observe func(gossip.Member)

	mu      sync.Mutex
	waiting map[process]gossip.Member
	order   []process

	signal chan struct{} // holds a value while changes are queued
}

// process identifies one process of a gossip member. A member that restarts becomes a new process.
type process struct {
	name        string
	incarnation uint64
}

func newMembers(self string, observe func(gossip.Member)) *members {
	return &members{self: self, observe: observe, waiting: make(map[process]gossip.Member), signal: make(chan struct{}, 1)}
}

// record queues a change. It never blocks.
func (m *members) record(member gossip.Member) {
	m.mu.Lock()
	defer m.mu.Unlock()
	key := process{member.Name, member.Incarnation}
	if _, ok := m.waiting[key]; !ok {
		m.order = append(m.order, key)
	}
	m.waiting[key] = member
	select {
	case m.signal <- struct{}{}:
	default:
	}
}

// run delivers the changes until the context ends.
func (m *members) run(ctx context.Context) error {
	for {
		select {
		case <-m.signal:
		case <-ctx.Done():
			return nil
		}
		for _, member := range m.take() {
			if member.Name != m.self { // ignore gossip about this coordinator, such as its earlier processes
				m.observe(member)
			}
		}
	}
}

func (m *members) take() []gossip.Member {
	m.mu.Lock()
	defer m.mu.Unlock()
	list := make([]gossip.Member, len(m.order))
	for i, key := range m.order {
		list[i] = m.waiting[key]
	}
	clear(m.waiting)
	m.order = nil
	return list
}
