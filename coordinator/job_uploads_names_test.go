package coordinator

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestUpload_RefusesNULInPathOrName(t *testing.T) {
	for _, file := range []*pb.Upload{{Path: "/a\x00--bind", Name: "a"}, {Path: "/a", Name: "a\x00"}} {
		if err := checkUploads("uploads", []*pb.Upload{file}, 1); err == nil || !strings.Contains(err.Error(), "NUL") {
			t.Errorf("%v: got %v, want an error about NUL", file, err)
		}
	}
}
