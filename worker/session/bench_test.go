package session

import (
	"testing"
	"time"
)

// newAttachedMachine returns a machine that has attached at time 0.
func newAttachedMachine(slots int) *Machine {
	m := New(Config{Slots: slots})
	m.Step(0, 1, Ticked{})
	m.Step(0, 1, ConnectionOpened{m.SessionNumber()})
	m.Step(0, 1, ResponseReceived{m.SessionNumber(), CoordinatorResponse{Attached: &AttachResponse{LeaseDuration: 10 * time.Second, HeartbeatInterval: time.Second}}})
	return m
}

// BenchmarkLeaseCycle measures a lease's whole cycle: grant, start, end and acknowledgement. Each message has 64
// leases, and further leases are waiting meanwhile.
func BenchmarkLeaseCycle(b *testing.B) {
	const burst, held = 64, 4000
	m := newAttachedMachine(burst)
	granted := uint64(0)
	grant := func(n int) []Lease {
		leases := make([]Lease, n)
		for i := range leases {
			granted++
			leases[i].Fence.LeaseNumber = granted
		}
		return leases
	}
	m.Step(0, 1, ResponseReceived{m.SessionNumber(), CoordinatorResponse{Grants: grant(held)}})
	acks, ended := make([]OutcomeAck, burst), uint64(0)
	b.ReportAllocs()
	for b.Loop() {
		for i := range acks {
			ended++
			acks[i].Fence.LeaseNumber = ended
			m.Step(0, 1, LeaseFinished{Fence: acks[i].Fence, Result: true})
		}
		m.Step(0, 1, ResponseReceived{m.SessionNumber(), CoordinatorResponse{Grants: grant(burst), Acks: acks}})
	}
	b.ReportMetric(float64(b.N*burst)/b.Elapsed().Seconds(), "leases/s")
}
