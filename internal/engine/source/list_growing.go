package source

import (
	"context"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ignoreNoMatchIfGrowing returns nil if err only says that a path matches no files, and o.IsGrowingInput allows files
// to arrive later. Otherwise it returns err.
func (o Options) ignoreNoMatchIfGrowing(err error) error {
	if isNoMatch(err) && o.IsGrowingInput {
		return nil
	}
	return err
}

// FileVersion returns a string that changes whenever a listed file's content changes. For an object, the string
// doesn't include the modification time, because a server may report the same time in different ways.
func FileVersion(f *workpb.Fragment) string {
	if f.GetVersion() != "" {
		return f.GetVersion()
	}
	return fmt.Sprint(f.GetSizeBytes(), f.GetModifiedUnixNanos())
}

// ListExistingFiles lists the input files that already exist when a stream starts.
func ListExistingFiles(ctx context.Context, src *pb.Source, o Options) (all []*workpb.Fragment) {
	one := proto.CloneOf(src)
	for _, entry := range src.GetFiles() {
		one.Files = []string{entry}
		// Ignore errors, because a pattern may match nothing yet.
		files, _ := ListWithoutStats(ctx, one, o)
		all = append(all, files...)
	}
	return all
}
