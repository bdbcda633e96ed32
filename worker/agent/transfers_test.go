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

// upload is a worker whose program writes a large output. The test controls the worker's clock, and decides the fate
// of each try to upload that output.
type upload struct {
	agent.Conn
	boss    *boss
	fence   *workpb.Fence
	starts  string // a file with one line for each start of the program
	tries   chan error
	elapsed atomic.Int64
}

var errNoRoute = rpc.Errorf(api.Unavailable, "no route")

func (u *upload) NewStream(ctx context.Context, d *grpc.StreamDesc, method string, o ...grpc.CallOption) (grpc.ClientStream, error) {
	if err := <-u.tries; err != nil {
		return nil, err
	}
	return u.Conn.NewStream(ctx, d, method, o...)
}

func startUpload(t *testing.T) *upload {
	u := &upload{starts: filepath.Join(t.TempDir(), "starts"), tries: make(chan error)}
	b, h := start(t, func(c *agent.Config) {
		u.Conn = must.Get(c.Dial(""))
		c.DialLeader = func(string) (agent.Conn, error) { return u, nil }
	})
	t.Cleanup(h.stop)
	t.Cleanup(func() { close(u.tries) })
	h.SetLinkClock(func() time.Time { return time.Unix(1, u.elapsed.Load()) })
	hear(t, b, attach)
	b.says <- answer()
	grant := work(1, "sh", "-c", `echo >>"$0"; seq 1000000`, u.starts)
	b.says <- grant
	u.boss, u.fence = b, grant.Grants[0].Fence
	return u
}

func TestAProgramOutlastsAnHourWithoutACoordinator(t *testing.T) {
	u := startUpload(t)
	u.tries <- errNoRoute
	u.boss.ends <- errors.New("the coordinator is gone")
	hear(t, u.boss, attach)
	for range 4 {
		u.elapsed.Add(int64(15 * time.Minute))
		u.tries <- errNoRoute
	}
	u.boss.says <- answer(u.fence)
	u.tries <- errNoRoute
	u.tries <- nil
	done := hear(t, u.boss, outcome)
	if starts := len(must.Get(os.ReadFile(u.starts))); starts != 1 || done.GetCounters().GetRecordsOut() != 1_000_000 {
		t.Errorf("after %d starts, the outcome is %v", starts, done)
	}
}

func TestAnUploadThatNeverArrivesFailsItsAttempt(t *testing.T) {
	u := startUpload(t)
	var failed *workpb.Outcome
	for failed == nil {
		select {
		case u.tries <- errNoRoute:
		case request := <-u.boss.heard:
			failed, _ = outcome(request)
		}
		u.elapsed.Add(int64(time.Minute))
	}
	namesLink := strings.Contains(failed.GetFailure().GetMessage(), "link to the coordinator")
	if failed.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE || !namesLink || len(failed.GetFailure().GetBadRecords()) > 0 {
		t.Errorf("the outcome is %v", failed)
	}
}
