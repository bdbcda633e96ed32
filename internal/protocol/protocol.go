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

// PlanVersion keeps older workers away from plans that they would misread. A worker lists it among its processors,
// and adds it to the requirements of each stage that it plans. It changes whenever plans change incompatibly.
const PlanVersion = "plan:4"

// MaxInlineFiles is the maximum number of fragments that a worker puts into a plan. A longer list is stored as a
// file list.
const MaxInlineFiles = 1_000

// PoolLabel is the label whose value is the name of a worker's pool.
const PoolLabel = "pool"

const (
	// MaxHostBytes limits the name of a worker's host. An ssh host may include a user and a port.
	MaxHostBytes = 520
	// MaxUsableHosts limits Pool.usable_hosts. Two hosts are enough, because at least one of them differs from any
	// given host.
	MaxUsableHosts = 2
	// HostPlaceholder stands for the host in a worker's --name.
	HostPlaceholder = "{host}"
)

// WorkerName replaces HostPlaceholder in a name pattern with the host, truncated so that the name isn't too long.
func WorkerName(pattern, host string) string {
	const maxNameBytes = 63
	room := max(maxNameBytes-len(pattern)+len(HostPlaceholder), 0)
	return strings.Replace(pattern, HostPlaceholder, strings.ToValidUTF8(host[:min(len(host), room)], ""), 1)
}

const (
	// MaxMessageBytes limits a coordinator's response, and a request that is sent in pieces. The largest messages
	// are jobs and plans with many files.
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

// ColumnsOf returns the columns of a result, in the engine's representation.
func ColumnsOf(header *pb.ResultHeader) (columns []*workpb.Column) {
	for _, c := range header.GetColumns() {
		columns = append(columns, &workpb.Column{Name: c.GetName(), Type: c.GetType()})
	}
	return columns
}

// Prefixes of messages. A view omits them if its layout already conveys the same information.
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
