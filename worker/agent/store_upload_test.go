package agent_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/worker/agent"
)

// uploadFixture is a worker whose program writes a large output. The test controls the worker's clock, and decides the
// fate of each try to upload that output.
type uploadFixture struct {
	agent.Conn
	coordinator  *fakeCoordinator
	fence        *workpb.Fence
	startLogPath string // a file with one line for each start of the program
	tryResults   chan error
	elapsedNanos atomic.Int64
}

var errNoRoute = rpc.Errorf(api.Unavailable, "no route")

func (u *uploadFixture) NewStream(ctx context.Context, d *grpc.StreamDesc, method string, o ...grpc.CallOption) (grpc.ClientStream, error) {
	if err := <-u.tryResults; err != nil {
		return nil, err
	}
	return u.Conn.NewStream(ctx, d, method, o...)
}

func startUpload(t *testing.T) *uploadFixture {
	u := &uploadFixture{startLogPath: filepath.Join(t.TempDir(), "starts"), tryResults: make(chan error)}
	b, h := startWorker(t, func(c *agent.Config) {
		u.Conn = must.Get(c.Dial(""))
		c.DialLeader = func(string) (agent.Conn, error) { return u, nil }
	})
	t.Cleanup(h.stop)
	t.Cleanup(func() { close(u.tryResults) })
	h.SetDataConnClock(func() time.Time { return time.Unix(1, u.elapsedNanos.Load()) })
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	grant := commandGrant(1, "sh", "-c", `echo >>"$0"; seq 1000000`, u.startLogPath)
	b.responses <- grant
	u.coordinator, u.fence = b, grant.Grants[0].Fence
	return u
}

func TestOutputUpload_SurvivesLongCoordinatorOutage(t *testing.T) {
	u := startUpload(t)
	u.tryResults <- errNoRoute
	u.coordinator.endSession <- errors.New("the coordinator is gone")
	awaitRequest(t, u.coordinator, matchAttach)
	for range 4 {
		u.elapsedNanos.Add(int64(15 * time.Minute))
		u.tryResults <- errNoRoute
	}
	u.coordinator.responses <- attachedResponse(u.fence)
	u.tryResults <- errNoRoute
	u.tryResults <- nil
	done := awaitRequest(t, u.coordinator, matchOutcome)
	if starts := len(must.Get(os.ReadFile(u.startLogPath))); starts != 1 || done.GetCounters().GetRecordsOut() != 1_000_000 {
		t.Errorf("after %d starts, the outcome is %v", starts, done)
	}
}

func TestOutputUpload_PersistentFailureFailsAttempt(t *testing.T) {
	u := startUpload(t)
	var failed *workpb.Outcome
	for failed == nil {
		select {
		case u.tryResults <- errNoRoute:
		case request := <-u.coordinator.requests:
			failed, _ = matchOutcome(request)
		}
		u.elapsedNanos.Add(int64(time.Minute))
	}
	namesLink := strings.Contains(failed.GetFailure().GetMessage(), "link to the coordinator")
	if failed.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE || !namesLink || len(failed.GetFailure().GetBadRecords()) > 0 {
		t.Errorf("the outcome is %v", failed)
	}
}
