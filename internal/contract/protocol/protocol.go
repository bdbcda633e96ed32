// Package protocol defines the versions and limits on which Millrace's processes agree. It decides how an oversized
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

// Version is the version of the protocol between worker and coordinator. A coordinator refuses a worker of any other
// version, so raise it only for a change that an older peer can't ignore.
const Version uint32 = 2

// PlanVersion keeps older workers away from plans that they would misread. The planning worker makes its version a
// requirement of every stage. Raise it whenever an older worker could not run the new plans correctly.
const PlanVersion = 11

// minSupportedPlanVersion is the oldest version of plans that a worker still runs. It doesn't change when PlanVersion
// is raised, because a job keeps its plan through an upgrade.
const minSupportedPlanVersion = 10

// PlanVersionPrefix precedes a plan's version in a stage's requirements and in a worker's list of processors.
const PlanVersionPrefix = "plan:"

// PlanVersionRequirement returns the requirement that names PlanVersion.
func PlanVersionRequirement() string { return PlanVersionPrefix + strconv.Itoa(PlanVersion) }

// SupportedPlanVersions returns the requirement of each plan version that this build runs. A worker advertises all of
// them.
func SupportedPlanVersions() (names []string) {
	for version := minSupportedPlanVersion; version <= PlanVersion; version++ {
		names = append(names, PlanVersionPrefix+strconv.Itoa(version))
	}
	return names
}

// MaxOffsetsBaseBytes limits the offsets of a stream whose results the coordinator keeps, because they stay in its
// memory. It is enough for some 50,000 input files.
const MaxOffsetsBaseBytes = 16 << 20

// StdinProducer is the name under which every millrace submit appends to a stream. With one name, a stream can be reattached
// any number of times without reaching its limit on producers, and the coordinator refuses one of two commands that send
// at once. Its positions advance by a random step, so they mean nothing to a user.
const StdinProducer = "stdin"

// FunctionPrefix precedes the name of a Go or deployed Python function in a worker's list of processors. Any worker that offers
// "function:NAME" can plan a job that calls the function.
const FunctionPrefix = "function:"

// FunctionSignatureDigits is the length of a Go function's signature, a hash of its key, value and result columns.
const FunctionSignatureDigits = 16

// PythonFunctionSignature is the signature of every deployed Python function. It keeps a stage that was planned for such
// a function away from workers whose function of that name is written in Go.
const PythonFunctionSignature = "python0000000000"

// FunctionRequirement returns the processor that a stage requires for a Go function, "function:NAME@HASH". The hash
// is the function's signature.
func FunctionRequirement(name, signature string) string {
	return FunctionPrefix + name + "@" + signature
}

// ParseFunctionRequirement returns the function's name from a result of FunctionRequirement. For any other processor,
// ok is false.
func ParseFunctionRequirement(processor string) (name string, ok bool) {
	rest, isFunction := strings.CutPrefix(processor, FunctionPrefix)
	if !isFunction || len(rest) <= FunctionSignatureDigits {
		return "", false
	}
	return strings.CutSuffix(rest[:len(rest)-FunctionSignatureDigits], "@")
}

// FunctionNames returns the functions in a worker's list of processors, in the order of that list.
func FunctionNames(processors []string) (names []string) {
	for _, processor := range processors {
		name, isFunction := strings.CutPrefix(processor, FunctionPrefix)
		if _, hasSignature := ParseFunctionRequirement(processor); isFunction && !hasSignature {
			names = append(names, name)
		}
	}
	return names
}

// MaxInlineFiles is the maximum number of input files (fragments) that a worker lists in the plan itself. A longer
// list goes into a separate object in the store.
const MaxInlineFiles = 1_000

// PoolLabel is the label whose value is the name of a worker's pool.
const PoolLabel = "pool"

// MaxDrainTimeout is the longest time for which a client may ask a worker to drain.
const MaxDrainTimeout = 24 * time.Hour

// MaxDataFolders limits the length of Plan.data_folders.
const MaxDataFolders = 64

const (
	// MaxHostNameBytes limits the name of a worker's host. An ssh host may include a user and a port.
	MaxHostNameBytes = 520
	// MaxReportedUsableHosts limits Pool.usable_hosts. Two hosts are enough: whichever host the coordinator wants to
	// avoid, one of the two is a different host.
	MaxReportedUsableHosts = 2
	// HostPlaceholder stands for the host in a worker's --name.
	HostPlaceholder = "{host}"
)

// ExpandWorkerName replaces HostPlaceholder in a name pattern with the host, truncated so that the name isn't too long.
func ExpandWorkerName(pattern, host string) string {
	const maxNameBytes = 63
	maxHostBytes := max(maxNameBytes-len(pattern)+len(HostPlaceholder), 0)
	return strings.Replace(pattern, HostPlaceholder, strings.ToValidUTF8(host[:min(len(host), maxHostBytes)], ""), 1)
}

const (
	// MaxMessageBytes limits the size of a coordinator's response. It also limits the total size of a request that
	// is sent in chunks. The largest messages are jobs and plans with many files.
	MaxMessageBytes = 64 << 20
	// MaxRequestChunkBytes limits the data in one request to a coordinator.
	MaxRequestChunkBytes = 1 << 20
)

// MaxInspectListEntries limits each list in an InspectRequest.
const MaxInspectListEntries = 16

// ScannedTable returns the table whose files a stage reads. It returns nil if the stage reads the job's own input.
func ScannedTable(job *workpb.JobContext) *workpb.Table {
	return cmp.Or(job.GetStage().GetScan().GetTable(), job.GetPlan().GetTable())
}

// ScannedSourceAndPlan returns the source that a stage reads, and the plan that describes the format of that source's
// files.
func ScannedSourceAndPlan(job *workpb.JobContext) (*pb.Source, *workpb.Plan) {
	t := ScannedTable(job)
	if t == nil {
		return job.GetSpec().GetSource(), job.GetPlan()
	}
	return t.GetSource(), cmp.Or(t.GetFiles(), job.GetPlan())
}

// ToPublicColumns returns the names and types of a plan's columns.
func ToPublicColumns(columns []*workpb.Column) (public []*pb.Column) {
	for _, c := range columns {
		public = append(public, &pb.Column{Name: c.GetName(), Type: c.GetType()})
	}
	return public
}

// Prefixes of messages. The code that displays a message may omit its prefix if the layout already makes the
// meaning clear.
const (
	// SingleBatchReasonPrefix precedes the reason why a stage runs as a single batch.
	SingleBatchReasonPrefix = "one batch: "
	// FatalErrorPrefix precedes the error with which Millrace exits. Later lines only add details.
	FatalErrorPrefix = "millrace: "
)

// IsUnsuccessfulOutcome reports whether an attempt has ended without finishing its batch.
func IsUnsuccessfulOutcome(c pb.OutcomeClass) bool {
	return c != pb.OutcomeClass_OUTCOME_CLASS_UNSPECIFIED &&
		c != pb.OutcomeClass_OUTCOME_CLASS_DONE && c != pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS
}

// UnknownOutcomeSuffix ends the message of an error after which the effect of a request is unknown. A client that
// repeats the request carries the warning over to its final error.
const UnknownOutcomeSuffix = "; the request may still take effect, so check before you repeat it"
