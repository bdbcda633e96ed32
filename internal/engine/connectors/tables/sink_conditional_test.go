package tables

import (
	"net/http"
	"slices"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

func TestTable_RefusesServerWithoutConditionalWrites(t *testing.T) {
	b := storetest.NewBucket(t, "s3")
	b.Setenv()
	existing, absent := lab{t, b.URL("existing")}, lab{t, b.URL("absent")}
	existing.run(existing.job("first", 0), 5)
	before := b.Keys("")
	// The request's signature covers its condition, so change the response instead of the request.
	b.Hook(func(storetest.Request) storetest.Fault {
		return storetest.Fault{Answered: func(response *http.Response) {
			if response.StatusCode == http.StatusPreconditionFailed {
				response.StatusCode = http.StatusOK
			}
		}}
	})

	for _, l := range []lab{existing, absent} {
		for _, mode := range []pb.IfExists{pb.IfExists_IF_EXISTS_APPEND, pb.IfExists_IF_EXISTS_OVERWRITE} {
			job := l.job("refused", mode)
			_, err := tableOf(job).Mark(t.Context())
			l.fails(err, "ignores conditional writes")

			job.Spec.Follow = &pb.Follow{}
			_, err = tableOf(l.plan(job)).Fence(t.Context())
			l.fails(err, "ignores conditional writes")
		}
	}
	if after := b.Keys(""); !slices.Equal(after, before) {
		t.Errorf("the bucket contains %q, want %q", after, before)
	}

	// Reading the table, writing plain files and committing through a catalog remain possible.
	existing.want(0, 5)
	job := absent.job("allowed", 0)
	job.Spec.Sink.Format = pb.Format_FORMAT_CSV
	_, err := sink.In(nil, job).Mark(t.Context())
	must.OK(t, err)
	job.Spec.Sink = &pb.Sink{Format: pb.Format_FORMAT_ICEBERG, Files: &pb.FileSink{Folder: "iceberg://catalog/db/t"}}
	must.OK(t, tableOf(job).checkConditionalWrites(t.Context()))
}
