package coordinator

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// A standby that hears the leader checks in with each of its health checks, and the leader answers with the number of
// its last entry. While that works, the two hardly need the store; see package election.

const (
	// standbyAddressHeader names a standby whose previous health check has passed.
	standbyAddressHeader = "millrace-standby"
	// lastEntryHeader is the number of the leader's last log entry.
	lastEntryHeader = "millrace-last-entry"
)

// checkInService is the health service. It never waits for the event loop, whose delays must not look like a failure.
type checkInService struct {
	healthpb.HealthServer
	lastEntry atomic.Uint64

	mutex sync.Mutex
	// latestByStandby has the latest check-in of every other known coordinator, or the zero time. A coordinator that
	// disappears stays in it, because it may be cut off and watching the log.
	latestByStandby map[string]time.Time
}

func (s *checkInService) Check(ctx context.Context, r *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	response, err := s.HealthServer.Check(ctx, r)
	addresses := metadata.ValueFromIncomingContext(ctx, standbyAddressHeader)
	isServing := r.GetService() == leaderHealthService && response.GetStatus() == healthpb.HealthCheckResponse_SERVING
	if !isServing || len(addresses) != 1 || identity.RequireRole(ctx, identity.Coordinator) != nil {
		return response, err
	}

	s.mutex.Lock()
	s.latestByStandby[addresses[0]] = time.Now()
	s.mutex.Unlock()
	return response, grpc.SetHeader(ctx, metadata.Pairs(lastEntryHeader, strconv.FormatUint(s.lastEntry.Load(), 10)))
}

// trackPeer begins to expect check-ins from another coordinator, or stops if that coordinator has left on purpose.
func (s *checkInService) trackPeer(m gossip.Member) {
	if len(m.GRPCAddresses) == 0 {
		return
	}
	if m.State != gossip.Left {
		s.expectCheckIns(m.GRPCAddresses[0])
		return
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	delete(s.latestByStandby, m.GRPCAddresses[0])
}

// expectCheckIns makes this coordinator, whenever it leads, write heartbeats unless the given one checks in.
func (s *checkInService) expectCheckIns(address string) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if _, isKnown := s.latestByStandby[address]; !isKnown {
		s.latestByStandby[address] = time.Time{}
	}
}

// allCheckedInAt returns the time at or after which every standby has checked in, or the zero time.
func (s *checkInService) allCheckedInAt() time.Time {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if len(s.latestByStandby) == 0 {
		return time.Time{}
	}
	return slices.MinFunc(slices.Collect(maps.Values(s.latestByStandby)), time.Time.Compare)
}

// parseLastEntry returns the entry number in the response to a check-in, or 0 if there is none.
func parseLastEntry(header metadata.MD) consensus.EntryNumber {
	values := header.Get(lastEntryHeader)
	if len(values) != 1 {
		return 0
	}
	number, _ := strconv.ParseUint(values[0], 10, 64) // 0 if it is invalid
	return consensus.EntryNumber(number)
}
