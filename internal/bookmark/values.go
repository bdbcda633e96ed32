package bookmark

import (
	"context"
	"slices"

	bookmarkpb "github.com/millrace/millrace/internal/bookmarkv1"
	"github.com/millrace/millrace/internal/store"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Values is the name of the part that holds the KnownValues. It is also the key under which a job keeps its
// NewValues.
const Values = "values"

// HasValues reports whether a job's first stage reads NewValues. The draft may be nil.
func HasValues(d *workpb.BookmarkDraft) bool { return d.GetKept()[Values] != nil }

// ReadValues returns the NewValues that a job's first stage reads.
func ReadValues(ctx context.Context, s store.Store, d *workpb.BookmarkDraft) (*bookmarkpb.NewValues, error) {
	all := &bookmarkpb.NewValues{}
	if err := (&Draft{BookmarkDraft: d, store: s}).Kept(ctx, Values, all); err != nil {
		return nil, err
	}
	return all, nil
}

// FailedValues returns the KeptJob.failed_values of Head, which refer to Head's KnownValues. At most one kept job
// has failed values.
func (d *Draft) FailedValues() []int64 {
	jobs := d.Head.GetKeptJobs()
	if i := slices.IndexFunc(jobs, hasFailedValues); i >= 0 {
		return jobs[i].GetFailedValues()
	}
	return nil
}

func hasFailedValues(job *bookmarkpb.KeptJob) bool { return len(job.GetFailedValues()) > 0 }
