package server

import (
	"context"
	"sync"

	"github.com/millrace/millrace/internal/gossip"
)

// members queues gossip's changes for the coordinator, which may be slower. It keeps only the
// latest change of each process.
type members struct {
	self    string // this coordinator's name
	observe func(gossip.Member)

	mu      sync.Mutex
	waiting map[process]gossip.Member
	order   []process

	signal chan struct{} // holds a token when changes wait
}

// process identifies one run of a member.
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
			if member.Name != m.self { // skip earlier runs of this coordinator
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
