package jobflags

import (
	"errors"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/placeholder"
)

// mapReduce adds --mapper and --reducer, which run programs as Hadoop Streaming does.
func (f *Flags) mapReduce() {
	// --mapper and --reducer create whole stages instead of setting one field, so their field path is "".
	mapper := flag(f, "mapper", "", "command", "run a shell command for each file or batch; it writes a tab-separated key and value on each line (default cat)", shellCommand)
	mapper.apply = func(s *pb.JobSpec, v any) { setField(mapReduceStages(s)[0].ProtoReflect(), "command", v) }
	reducer := flag(f, "reducer", "", "command", "run a shell command over the mapper's lines, sorted by key, as in Hadoop Streaming (default cat)", shellCommand)
	reducer.apply = func(s *pb.JobSpec, v any) { setField(mapReduceStages(s)[1].ProtoReflect(), "command", v) }
}

func shellCommand(text string) (string, error) {
	if strings.TrimSpace(text) == "" {
		return "", errors.New("the command is empty")
	}
	return placeholder.Escape(text), nil // as in Hadoop, {} is literal text and not a placeholder
}

// mapReduceStages returns a job's mapper stage and reducer stage. If they are missing, it creates both,
// with `cat` as their command.
func mapReduceStages(spec *pb.JobSpec) []*pb.Stage {
	stage := func(name string, exchange pb.Exchange) *pb.Stage {
		return &pb.Stage{Name: name, Exchange: exchange, Processor: &pb.Stage_Command{Command: "cat"}, CommandOptions: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}}
	}
	if len(spec.GetStages()) != 2 {
		spec.Stages = []*pb.Stage{stage("mapper", pb.Exchange_EXCHANGE_UNSPECIFIED), stage("reducer", pb.Exchange_EXCHANGE_SORT)}
	}
	return spec.GetStages()
}

func isReducer(s *pb.Stage) bool { return s.GetExchange() == pb.Exchange_EXCHANGE_SORT }
