//go:build unix

package e2e

import (
	"fmt"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/storetest"
)

// The store leaves some writes to the log unanswered. Half of those never take effect, and the others lose only their
// response. `make buckets` runs this test for five minutes, with one such write in a thousand.
func TestBucket_UnansweredLogWritesCauseNoFailover(t *testing.T) {
	writesPerFault, minFaults, minDuration := int64(200), int64(2), time.Duration(0)
	if os.Getenv("BUCKET_TESTS") == "full" {
		writesPerFault, minFaults, minDuration = 1000, 10, 5*time.Minute
	}
	w, b := newParallelEnv(t, nil), storetest.NewBucket(t, "s3")
	w.extraEnv = append(w.extraEnv, b.Server.Env()...)
	p := w.newFailoverCluster(1, "--store", b.DataRootURL(""), "--log", "info")
	// Each batch takes so long that it gets its own log entry, and that the processes are mostly idle.
	p.gate.shouldHold = func(string) bool {
		time.Sleep(20 * time.Millisecond)
		return false
	}

	var writes, faults atomic.Int64
	b.SetFaultHook(func(r storetest.Request) storetest.Fault {
		if r.Op != storetest.OpWrite || !strings.HasPrefix(r.Key, "log/") || writes.Add(1)%writesPerFault != 0 {
			return storetest.Fault{}
		}
		awaitHangUp := func(*http.Response) { <-r.HTTP.Context().Done() }
		if faults.Add(1)%2 == 0 {
			return storetest.Fault{OnResponse: awaitHangUp, DropResponse: true}
		}
		awaitHangUp(nil)
		return storetest.Fault{DropRequest: true}
	})

	jobs := 0
	for start := time.Now(); time.Since(start) < minDuration || faults.Load() < minFaults; jobs++ {
		name := fmt.Sprint("job", jobs)
		p.wantCompleteResult(p.startLongJob(name), name)
		if got := p.run("list"); got.status != 0 {
			t.Errorf("millrace list: %+v", got)
		}
		if p.standby.log.HasLineWith("this coordinator leads") || p.coordinator.log.HasLineWith("the store fails") || t.Failed() {
			t.Fatalf("the cluster was disturbed after %d unanswered writes:\n%s--- standby:\n%s", faults.Load(), p.logs(), p.standby.log)
		}
		b.ResetRequests()
	}
	t.Logf("%d jobs ran while %d of %d log writes were left unanswered", jobs, faults.Load(), writes.Load())
}
