package runner

import (
	"os"
	"path/filepath"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

func isGenerated(stage *pb.Stage) bool { return jobspec.IsGenerated(stage.GetPython()) }

// attachments returns the files that accompany a job's generated Python modules. Every worker needs these files.
func attachments(spec *pb.JobSpec) (paths []string) {
	for _, stage := range jobspec.Stages(spec) {
		if path := jobspec.Directive(stage, "attach"); path != "" {
			paths = append(paths, path)
		}
	}
	return paths
}

// addAttachments adds the files from attachments to the upload list. Workers put them in the folder in which the
// job's programs run.
func (u *uploadList) addAttachments(spec *pb.JobSpec) error {
	for _, path := range attachments(spec) {
		info, err := os.Stat(path)
		if err != nil {
			return invalid("the attachment of a Python module: %v", err)
		}
		u.add(&pb.Upload{
			Path:              path,
			Name:              filepath.Base(path),
			SizeBytes:         info.Size(),
			ModifiedUnixNanos: info.ModTime().UnixNano(),
			Program:           true,
		})
	}
	return nil
}
