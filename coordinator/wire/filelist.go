package wire

import (
	"fmt"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A plan with many files keeps them in a file list, which is a separate object in the store. The ledger then knows
// the files only by number, and describes a batch by its first and last split (a split is part of one file).

// FileListReference returns a copy of a plan's FileList without the large Layout field. It returns nil if the plan
// is nil or has no file list.
func FileListReference(p *workpb.Plan) *workpb.FileList {
	list := p.GetFileList()
	if list == nil {
		return nil
	}
	return &workpb.FileList{Object: list.Object, ObjectBytes: list.ObjectBytes, Sha256: list.Sha256, Files: list.Files}
}

// FailedBatchSplitsInFileList returns the first and last split of a failed batch, if its files are in a file list.
func FailedBatchSplitsInFileList(failure *facts.JobFailure) []*workpb.Split {
	if splits := failure.GetSplits(); len(splits) > 0 && splits[0].Source == nil {
		return splits
	}
	return nil
}

// formatFileNumbers describes a batch's input without file names, as in "files 3 to 7 of the job". Files are numbered
// from 1.
func formatFileNumbers(splits []*workpb.Split) string {
	first := splits[0].GetFragment() + 1
	last := splits[len(splits)-1].GetFragment() + 1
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
