package lakehouse

import (
	"net/http"
	"slices"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

func TestCommit_RefusesServerWithoutConditionalWrites(t *testing.T) {
	b := storetest.NewBucket(t, "s3")
	b.Setenv()
	existing, absent := tableFixture{t, b.URL("existing")}, tableFixture{t, b.URL("absent")}
	existing.runJob(existing.newJob("first", 0), 5)
	before := b.Keys("")
	// The request's signature covers its condition, so change the response instead of the request.
	b.SetFaultHook(func(storetest.Request) storetest.Fault {
		return storetest.Fault{OnResponse: func(response *http.Response) {
			if response.StatusCode == http.StatusPreconditionFailed {
				response.StatusCode = http.StatusOK
			}
		}}
	})

	for _, l := range []tableFixture{existing, absent} {
		for _, mode := range []pb.IfExists{pb.IfExists_IF_EXISTS_APPEND, pb.IfExists_IF_EXISTS_OVERWRITE} {
			job := l.newJob("refused", mode)
			_, err := newTestSink(job).CreateStaging(t.Context())
			l.wantError(err, "ignores conditional writes")

			job.Spec.Follow = &pb.Follow{}
			_, err = newTestSink(l.planJob(job)).Fence(t.Context())
			l.wantError(err, "ignores conditional writes")
		}
	}
	if after := b.Keys(""); !slices.Equal(after, before) {
		t.Errorf("the bucket contains %q, want %q", after, before)
	}

	// Reading the table, writing plain files and committing through a catalog remain possible.
	existing.wantFileRowCounts(0, 5)
	job := absent.newJob("allowed", 0)
	job.Spec.Sink.Format = pb.Format_FORMAT_CSV
	_, err := sink.NewOutputFolder(nil, job).CreateStaging(t.Context())
	must.OK(t, err)
	job.Spec.Sink = &pb.Sink{Format: pb.Format_FORMAT_ICEBERG, Files: &pb.FileSink{Folder: "iceberg://catalog/db/t"}}
	must.OK(t, newTestSink(job).checkConditionalWrites(t.Context()))
}
