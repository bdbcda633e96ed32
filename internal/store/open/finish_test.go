package open

import (
	"context"
	"io"
	"testing"

	"github.com/minio/minio-go/v7"
)

// scriptedUpload is an upload whose finish returns the given results, one per call.
type scriptedUpload struct {
	upload
	results []error
}

func (u *scriptedUpload) finish(context.Context) error {
	err := u.results[0]
	u.results = u.results[1:]
	return err
}

func TestFinishingAnUploadSurvivesAClosedConnection(t *testing.T) {
	b := &bucket{s3{}}
	if err := b.finish(t.Context(), &scriptedUpload{results: []error{io.EOF, nil}}); err != nil {
		t.Errorf("after a lost request: got %v, want success", err)
	}
	finished := minio.ErrorResponse{Code: "NoSuchUpload", StatusCode: 404}
	if err := b.finish(t.Context(), &scriptedUpload{results: []error{io.EOF, finished}}); err != io.EOF {
		t.Errorf("after a lost response: got %v, want the first error", err)
	}
}
