package jobflags

import (
	"errors"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/placeholder"
)

// addMapReduceFlags adds --mapper and --reducer, which run programs as Hadoop Streaming does.
func (f *Flags) addMapReduceFlags() {
	// --mapper and --reducer create whole stages instead of setting one field, so their field path is "".
	mapper := addFlag(f, "mapper", "", "command", "run a shell command for each file or batch; it writes a tab-separated key and value on each line (default cat)", parseShellCommand)
	mapper.apply = func(s *pb.JobSpec, v any) { setField(ensureMapReduceStages(s)[0].ProtoReflect(), "command", v) }

	reducer := addFlag(f, "reducer", "", "command", "run a shell command over the mapper's lines, sorted by key, as in Hadoop Streaming (default cat)", parseShellCommand)
	reducer.apply = func(s *pb.JobSpec, v any) { setField(ensureMapReduceStages(s)[1].ProtoReflect(), "command", v) }
}

func parseShellCommand(text string) (string, error) {
	if strings.TrimSpace(text) == "" {
		return "", errors.New("the command is empty")
	}
	return placeholder.Escape(text), nil // as in Hadoop, {} is literal text and not a placeholder
}

// ensureMapReduceStages returns a job's mapper stage and reducer stage. If they are missing, it creates both,
// with `cat` as their command.
func ensureMapReduceStages(spec *pb.JobSpec) []*pb.Stage {
	stage := func(name string, exchange pb.Exchange) *pb.Stage {
		return &pb.Stage{
			Name:           name,
			Exchange:       exchange,
			Processor:      &pb.Stage_Command{Command: "cat"},
			CommandOptions: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH},
		}
	}
	if len(spec.GetStages()) != 2 {
		spec.Stages = []*pb.Stage{stage("mapper", pb.Exchange_EXCHANGE_UNSPECIFIED), stage("reducer", pb.Exchange_EXCHANGE_SORT)}
	}
	return spec.GetStages()
}

func isReducer(s *pb.Stage) bool { return s.GetExchange() == pb.Exchange_EXCHANGE_SORT }
