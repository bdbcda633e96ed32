package stream

import (
	"strings"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestStatusNamesTheFileThatWindowsWaitFor(t *testing.T) {
	k := newKeeper(&pb.StreamStep{Window: &pb.Window{}}, &pb.JobContext{})
	k.age, k.kept = time.Second, &kept{rows: 1}
	k.buffer.SetName("1-2", "logs/app.log")
	k.buffer.Expect("1-2")
	k.tick()
	if got := k.status(0, time.Time{}, time.Now()); !strings.Contains(got, "windows wait for logs/app.log,") {
		t.Errorf("got %q, want the file's path", got)
	}
}
