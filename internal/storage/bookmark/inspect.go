package bookmark

import (
	"context"
	"errors"
	"io"
	"path"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// maxJobsInSummary limits how many of a bookmark's retriable jobs the public API lists.
const maxJobsInSummary = 20

// ToProto converts the summary to its representation in the public API.
func (s Summary) ToProto() *pb.Bookmark {
	// A readable bookmark has at least one commit, whether done, pending or aborted.
	done := s.GetDone()
	b := &pb.Bookmark{
		Id:         s.GetId(),
		Name:       s.GetName(),
		User:       s.GetOwner(),
		Output:     s.GetOutput(),
		Commits:    done.GetMarker().GetNumber(),
		SizeBytes:  s.TotalBytes,
		Unreadable: done == nil && s.GetPending() == nil && len(s.GetVoidTags()) == 0,
	}

	if done != nil {
		b.Updated = timestamppb.New(time.Unix(0, done.GetUnixNanos()))
	}
	for _, job := range done.GetKeptJobs() {
		b.KeptJobs = appendDroppingOldest(maxJobsInSummary, b.KeptJobs, job.GetJobId())
	}
	return b
}

// IsDataObject reports whether an object is a data object, as created by PutObject. Such an object has no effect until
// a commit refers to it.
func IsDataObject(object string) bool { return parseObjectNumber(path.Base(object), "data") > 0 }

// Verify reads a bookmark's state, and the parts of its last commit. If any of them is damaged, the error matches
// store.ErrDamaged.
func Verify(ctx context.Context, s store.Store, id string) error {
	state, err := Load(ctx, s, id)
	if err != nil {
		return err
	}

	for _, part := range state.GetDone().GetParts() {
		for _, o := range part.GetObjects() {
			// A concurrent commit may have deleted the object, which is not damage.
			if err := verifyObject(ctx, s, id, o); err != nil && !errors.Is(err, ErrConcurrentChange) {
				return err
			}
		}
	}
	return nil
}

// verifyObject reads an object to its end, which verifies its checksum.
func verifyObject(ctx context.Context, s store.Store, id string, o *workpb.BookmarkObject) error {
	content, err := OpenObject(ctx, s, id, o)
	if err != nil {
		return err
	}
	defer content.Close()

	_, err = io.Copy(io.Discard, content)
	return err
}
