package wire

import (
	"fmt"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// FileListWithoutLayout returns a copy of a plan's FileListWithoutLayout message without the large Layout field. It returns nil if the plan
// is nil or has no file list.
func FileListWithoutLayout(p *workpb.Plan) *workpb.FileList {
	list := p.GetFileList()
	if list == nil {
		return nil
	}
	return &workpb.FileList{Object: list.Object, ObjectBytes: list.ObjectBytes, Sha256: list.Sha256, Files: list.Files}
}

// FailedFileListSplits returns the first and last split of a failed batch, if its files are in a file list.
func FailedFileListSplits(failure *facts.JobFailure) []*workpb.Split {
	if ends := failure.GetSplits(); len(ends) > 0 && ends[0].Source == nil {
		return ends
	}
	return nil
}

// formatFileNumbers describes a batch's input without file names, as in "files 3 to 7 of the job". Files are numbered from
// 1.
func formatFileNumbers(ends []*workpb.Split) string {
	first := ends[0].GetFragment() + 1
	last := ends[len(ends)-1].GetFragment() + 1
	if first == last {
		return fmt.Sprintf("file %d of the job", first)
	}
	return fmt.Sprintf("files %d to %d of the job", first, last)
}

// FailureWithFileNames describes why a job failed. It uses the given splits, which include file names, to describe the
// input of the failed batch.
func FailureWithFileNames(fact *facts.JobFailure, splits []*workpb.Split) *pb.Failure {
	fact = model.ShallowCopy(fact)
	fact.Splits = splits
	return jobFailureToProto(fact)
}
