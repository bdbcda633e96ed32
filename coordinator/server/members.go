package server

import (
	"context"
	"sync"

	"github.com/millrace/millrace/gossip"
)

// members carries what gossip says of members to the coordinator, which may be
// slower: of each process only the latest is kept.
type members struct {
	self    string // the name of its own coordinator
	observe func(context.Context, gossip.Member)

	mu      sync.Mutex
	waiting map[process]gossip.Member
	order   []process

	signal chan struct{} // holds one token when there is something new
}

// process is what a member is known by.
type process struct {
	name        string
	incarnation uint64
}

func newMembers(self string, observe func(context.Context, gossip.Member)) *members {
	return &members{self: self, observe: observe, waiting: make(map[process]gossip.Member), signal: make(chan struct{}, 1)}
}

// tell notes how a member is, and never blocks.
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

// run tells the coordinator of members until the context ends.
func (m *members) run(ctx context.Context) error {
	for {
		select {
		case <-m.signal:
		case <-ctx.Done():
			return nil
		}
		for _, member := range m.take() {
			if member.Name != m.self { // else it is an earlier life of this one
				m.observe(ctx, member)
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
