// Package protocol has the versions and limits on which Millrace's processes agree. It decides how a message that is
// too large is shortened, and how outputs of text are joined. It sends nothing.
package protocol

import (
	"cmp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Version is this program's version of the protocol between worker and coordinator. A
// coordinator accepts workers of its own version and the previous one.
const Version uint32 = 1

// PlanVersion is listed among a worker's processors, and among the requirements of each stage that
// it plans. It changes when older workers would misread a plan, and so keeps them off its job.
const PlanVersion = "plan:4"

// MaxInlineFiles is the most fragments that a worker puts into a plan. More go into a file list.
const MaxInlineFiles = 1_000

// PoolLabel is the label whose value is the name of a worker's pool.
const PoolLabel = "pool"

const (
	// MaxHostBytes limits the name of a worker's host. An ssh host may include a user and a port.
	MaxHostBytes = 520
	// MaxUsableHosts limits Pool.usable_hosts. One of two hosts differs from any given one.
	MaxUsableHosts = 2
	// HostPlaceholder stands for the host in a worker's --name.
	HostPlaceholder = "{host}"
)

// WorkerName replaces the placeholder in a worker's name by as much of the host as fits into a name.
func WorkerName(pattern, host string) string {
	const maxNameBytes = 63
	room := max(maxNameBytes-len(pattern)+len(HostPlaceholder), 0)
	return strings.Replace(pattern, HostPlaceholder, strings.ToValidUTF8(host[:min(len(host), room)], ""), 1)
}

const (
	// MaxMessageBytes limits an answer of a coordinator, and a request that is sent in pieces. The
	// largest are jobs and plans with many files.
	MaxMessageBytes = 64 << 20
	// MaxPieceBytes limits the data in one request to a coordinator.
	MaxPieceBytes = 1 << 20
)

// MaxQuestions limits each list in an InspectRequest.
const MaxQuestions = 16

// ScannedTable returns the table whose fragments a stage reads; nil for the job's own input.
func ScannedTable(job *workpb.JobContext) *workpb.Table {
	return cmp.Or(job.GetStage().GetScan().GetTable(), job.GetPlan().GetTable())
}

// Scanned returns the source and the format of the fragments that a stage reads.
func Scanned(job *workpb.JobContext) (*pb.Source, *workpb.Plan) {
	t := ScannedTable(job)
	if t == nil {
		return job.GetSpec().GetSource(), job.GetPlan()
	}
	return t.GetSource(), cmp.Or(t.GetFiles(), job.GetPlan())
}

// PublicColumns returns the names and types of a plan's columns.
func PublicColumns(columns []*workpb.Column) (public []*pb.Column) {
	for _, c := range columns {
		public = append(public, &pb.Column{Name: c.GetName(), Type: c.GetType()})
	}
	return public
}

// ColumnsOf returns the columns of a result, as the engine takes them.
func ColumnsOf(header *pb.ResultHeader) (columns []*workpb.Column) {
	for _, c := range header.GetColumns() {
		columns = append(columns, &workpb.Column{Name: c.GetName(), Type: c.GetType()})
	}
	return columns
}

// The labels that a view leaves out where its layout already says the same.
const (
	// OneBatchLabel precedes the reason why a stage is one batch.
	OneBatchLabel = "one batch: "
	// ErrorLabel precedes the error with which the program exits. Later lines only add details.
	ErrorLabel = "millrace: "
)

// Unsuccessful reports whether an attempt has ended without finishing its batch.
func Unsuccessful(c pb.OutcomeClass) bool {
	return c != pb.OutcomeClass_OUTCOME_CLASS_UNSPECIFIED && c != pb.OutcomeClass_OUTCOME_CLASS_DONE && c != pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS
}
