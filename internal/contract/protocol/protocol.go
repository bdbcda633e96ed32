// Package protocol has the versions and limits on which Millrace's processes agree. It decides how an oversized
// message is shortened, and how text outputs are concatenated. It sends nothing.
package protocol

import (
	"cmp"
	"strconv"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Version is this binary's version of the protocol between worker and coordinator. A
// coordinator accepts workers of its own version and the previous one, but none below OldestVersion.
const Version uint32 = 2

// OldestVersion is the first version of the protocol whose messages this binary reads correctly.
const OldestVersion uint32 = 2

// PlanVersion keeps older workers away from plans that they would misread. The planning worker makes its version a
// requirement of every stage. Raise it whenever an older worker could not run the new plans correctly.
const PlanVersion = 8

// oldestPlanVersion is the first version of plans that a worker still runs. It stays when PlanVersion is raised,
// because a job keeps its plan through an upgrade.
const oldestPlanVersion = 6

// PlanPrefix precedes a plan's version in a stage's requirements and in a worker's list of processors.
const PlanPrefix = "plan:"

// PlanRequirement returns the requirement that names PlanVersion.
func PlanRequirement() string { return PlanPrefix + strconv.Itoa(PlanVersion) }

// SupportedPlans returns the requirement of each plan version that this build runs. A worker advertises all of them.
func SupportedPlans() (names []string) {
	for version := oldestPlanVersion; version <= PlanVersion; version++ {
		names = append(names, PlanPrefix+strconv.Itoa(version))
	}
	return names
}

// bitPackingPlanVersion is the first version of plans whose workers can all read bit-packed frames.
const bitPackingPlanVersion = 8

// AllowsBitPacking reports whether a stage's keyed outputs may use bit packing. Those of a job from before an upgrade
// may not, because older workers may still read them.
func AllowsBitPacking(stage *workpb.StagePlan) bool {
	for _, requirement := range stage.GetRequires() {
		if number, isVersion := strings.CutPrefix(requirement, PlanPrefix); isVersion {
			version, err := strconv.Atoi(number)
			return err == nil && version >= bitPackingPlanVersion
		}
	}
	return false
}

// MaxInlineFiles is the maximum number of input files (fragments) that a worker lists in the plan itself. A longer
// list goes into a separate object in the store.
const MaxInlineFiles = 1_000

// PoolLabel is the label whose value is the name of a worker's pool.
const PoolLabel = "pool"

// MaxDrain is the longest time for which a client may ask a worker to drain.
const MaxDrain = 24 * time.Hour

const (
	// MaxHostBytes limits the name of a worker's host. An ssh host may include a user and a port.
	MaxHostBytes = 520
	// MaxUsableHosts limits Pool.usable_hosts. Two hosts are enough: whichever host the coordinator wants to
	// avoid, one of the two is a different host.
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
	// MaxMessageBytes limits the size of a coordinator's response. It also limits the total size of a request that
	// is sent in pieces. The largest messages are jobs and plans with many files.
	MaxMessageBytes = 64 << 20
	// MaxPieceBytes limits the data in one request to a coordinator.
	MaxPieceBytes = 1 << 20
)

// MaxQuestions limits each list in an InspectRequest.
const MaxQuestions = 16

// ScannedTable returns the table whose files a stage reads. It returns nil if the stage reads the job's own input.
func ScannedTable(job *workpb.JobContext) *workpb.Table {
	return cmp.Or(job.GetStage().GetScan().GetTable(), job.GetPlan().GetTable())
}

// Scanned returns the source that a stage reads, and the plan that describes the format of that source's files.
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

// Prefixes of messages. The code that displays a message may omit its prefix if the layout already makes the
// meaning clear.
const (
	// OneBatchLabel precedes the reason why a stage runs as a single batch.
	OneBatchLabel = "one batch: "
	// ErrorLabel precedes the error with which Millrace exits. Later lines only add details.
	ErrorLabel = "millrace: "
)

// Unsuccessful reports whether an attempt has ended without finishing its batch.
func Unsuccessful(c pb.OutcomeClass) bool {
	return c != pb.OutcomeClass_OUTCOME_CLASS_UNSPECIFIED &&
		c != pb.OutcomeClass_OUTCOME_CLASS_DONE && c != pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS
}

// MayTakeEffect ends the message of an error after which the effect of a request is unknown. A client that repeats the
// request carries the warning over to its final error.
const MayTakeEffect = "; the request may still take effect, so check before you repeat it"
