package source

import (
	"context"
	"regexp"
	"slices"
	"sync"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// sparkStreamOutputFormat is the output of Spark's file sink. Its log lists the committed files, and a failed attempt
// leaves others beside them.
var sparkStreamOutputFormat = lakeFormat{displayName: "the output of a Spark stream", logFolder: "_spark_metadata"}

// sparkPartFileRegexp matches the paths of Spark's files, whose names have a task's number and a UUID.
var sparkPartFileRegexp = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`/part-[0-9]{5,}-[0-9a-f]{8}-[^/]*$`) })

// warnSparkStreamOutput warns if listed files are the output of a Spark stream. To save requests, it asks a bucket only
// about objects that have Spark's names. It skips uploaded files, because the client has checked them.
func (o Options) warnSparkStreamOutput(ctx context.Context, list []*workpb.Fragment) error {
	var folders []string
	seen := map[string]bool{}
	for _, f := range list {
		mayBeOutput := !o.hasUploadedInputs()
		if IsRemoteObject(f) {
			mayBeOutput = sparkPartFileRegexp().MatchString(f.GetPath())
		}
		// Spark's log would be in the nearest folder above the file that is not a partition.
		for folder := location.Dir(f.GetPath()); mayBeOutput && !seen[folder]; folder = location.Dir(folder) {
			seen[folder] = true
			if !isPartitionFolder(folder) {
				folders = append(folders, folder)
				break
			}
		}
	}

	isStream := make([]bool, len(folders))
	err := Options{Threads: bucket.DefaultConcurrency}.runInParallel(ctx, len(folders), func(i int) (err error) {
		if !location.Parse(folders[i]).IsWeb() {
			isStream[i], err = sparkStreamOutputFormat.isTableFolder(ctx, o.Roots, folders[i])
		}
		return err
	})
	if i := slices.Index(isStream, true); i >= 0 {
		o.OnNote(note.UncommittedFiles.New("folder", location.Redacted(folders[i])))
	}
	return err
}
