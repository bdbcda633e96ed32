package history

import (
	"cmp"
	"path"
	"slices"
	"strings"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxNameBytes limits the name of a stage, a step or a file.
const maxNameBytes = 48

func truncateName(name string) string {
	if len(name) > maxNameBytes {
		return protocol.Truncate(name, maxNameBytes-len("…")) + "…"
	}
	return name
}

// stageDisplayName returns a stage's name for display: the name that the user gave it, or else the name of its main
// step. If the planner has divided one of the user's stages into several, stageDisplayName appends this stage's role,
// such as "(merge)".
func stageDisplayName(p *workpb.Plan, n int) string {
	s := p.Stages[n-1]
	name := s.Name
	if isJustNumber := strings.Trim(name, "0123456789.") == ""; isJustNumber || s.Commits {
		name = mainStepName(s)
	}

	hasSameName := func(other *workpb.StagePlan) bool { return other != s && other.Name == s.Name }
	if role := stageNameSuffix(s); role != "" && slices.ContainsFunc(p.Stages, hasSameName) {
		name += " (" + role + ")"
	}
	return truncateName(name)
}

// mainStepName returns the name of the first program or function in a stage. If the stage has neither, mainStepName
// returns "query" for a stage with SQL, and otherwise the name of the last step.
func mainStepName(s *workpb.StagePlan) string {
	var query, last string
	for _, step := range s.Steps {
		last = stepDisplayName(step)
		switch step.Processor.(type) {
		case *workpb.Step_Command, *workpb.Step_Python, *workpb.Step_Function:
			return last
		case *workpb.Step_Sql:
			query = last
		}
	}
	return cmp.Or(query, last, "copy")
}

// stageNameSuffix returns a short label, such as "sort" or "merge", that describes how a stage gets its records. It
// returns "" for an ordinary stage.
func stageNameSuffix(s *workpb.StagePlan) string {
	if s.Commits || s.Replans {
		return ""
	}

	readsBy := func(mode workpb.ReadMode) bool {
		return slices.ContainsFunc(s.Reads, func(r *workpb.StageRead) bool { return r.Mode == mode })
	}
	switch table := s.Scan.GetTable().GetName(); {
	case table != "" && !strings.HasPrefix(table, "__"): // the prefix marks the planner's own tables
		return "read " + table
	case readsBy(workpb.ReadMode_READ_MODE_RANGE):
		return "sort"
	case readsBy(workpb.ReadMode_READ_MODE_HASH):
		return "by key"
	case !model.PositionsIdentifyRecords(s) && !model.ReadsShufflePartitions(s):
		return "merge"
	}
	return ""
}

// stepDisplayName returns a short description of a step. It leaves out the text of a query, because the planner has
// rewritten that text. It also leaves out a program's arguments, because they may be secret.
func stepDisplayName(step *workpb.Step) string {
	switch p := step.Processor.(type) {
	case *workpb.Step_Sql:
		return "query"
	case *workpb.Step_Command:
		if argv := p.Command.GetArgv(); len(argv) > 0 {
			return path.Base(argv[0])
		}
	case *workpb.Step_Python:
		return path.Base(p.Python.GetFunction())
	case *workpb.Step_Function:
		return p.Function.GetName()
	case *workpb.Step_Encode:
		return "write " + jobspec.EnumShortName(p.Encode.GetFormat())
	case *workpb.Step_Commit:
		switch p.Commit.GetPhase() {
		case workpb.CommitPhase_COMMIT_PHASE_SEND:
			return "send the result"
		case workpb.CommitPhase_COMMIT_PHASE_PLACE:
			return "move files into place"
		}
		return "check output files"
	case *workpb.Step_Stream:
		return "stream"
	case *workpb.Step_Save:
		return "store the state"
	case *workpb.Step_Unite:
		return "unite columns"
	case *workpb.Step_Read:
		return "read records"
	case *workpb.Step_Group:
		return "form groups"
	case *workpb.Step_Blank:
		return "drop unused values"
	case *workpb.Step_Pair:
		if p.Pair.GetJoin() {
			return "join keys and values"
		}
		return "split off keys"
	case *workpb.Step_Replan:
		return "plan the rest"
	case *workpb.Step_Repeat:
		return "end the round"
	}
	return "step"
}
