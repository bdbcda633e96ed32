package kafka

import (
	"fmt"
	"net/url"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// checkJobSpec implements connectorspec.Kind.CheckJob. It checks the job's Kafka source and sink, if it has them.
func checkJobSpec(spec *pb.JobSpec, c connectorspec.Checker) {
	s := spec.GetSource()
	to := spec.GetSink()
	if s.GetKafka() != nil && spec.GetFollow() == nil {
		checkFiniteJobSource(c, s)
	}
	checkKafkaSpec(c, "source.kafka", s.GetKafka(), jobspec.MaxTopics)
	checkKafkaSpec(c, "sink.kafka", to.GetKafka(), 1)
	checkRegistrySettings(c, s, to)
	if to.GetKafka() != nil && !canWriteFormatToTopic(to.GetFormat(), spec.GetStages()) {
		c.AddError("sink.format", "is "+jobspec.EnumShortName(to.GetFormat()),
			"leave it out; a topic gets rows as JSON, and a program's lines unchanged")
	}
}

// checkRegistrySettings checks the schema registry settings of a source and a sink. It also rejects options such as the
// format, which a registry's schemas already determine.
func checkRegistrySettings(c connectorspec.Checker, s *pb.Source, to *pb.Sink) {
	const byRegistry = "leave the format out, and add ?registry=URL to the topic's URL"
	if k := s.GetKafka(); k != nil && k.GetRegistry() == "" && s.GetFormat() == pb.Format_FORMAT_AVRO {
		c.AddError("source.format", "is avro, which is for files", byRegistry)
	}
	if k := to.GetKafka(); k != nil && k.GetRegistry() == "" && to.GetFormat() == pb.Format_FORMAT_AVRO {
		c.AddError("sink.format", "is avro, which is for files", byRegistry)
	}

	if registry := s.GetKafka().GetRegistry(); registry != "" {
		checkRegistryURL(c, "source.kafka.registry", registry)
		registryField := connectorspec.NewFieldPresence("source.kafka.registry", true)
		namesFormat := s.GetFormat() != pb.Format_FORMAT_UNSPECIFIED && s.GetFormat() != pb.Format_FORMAT_JSON
		others := []connectorspec.FieldPresence{
			connectorspec.NewFieldPresence("source.format", namesFormat),
			connectorspec.NewFieldPresence("source.csv", s.GetCsv() != nil),
			connectorspec.NewFieldPresence("source.encoding", s.GetEncoding() != ""),
		}
		for _, other := range others {
			c.CheckMutuallyExclusive("keep the registry, whose schemas say how messages are read", registryField, other)
		}
		c.CheckMutuallyExclusive("read the files in a job of their own", registryField,
			connectorspec.NewFieldPresence("source.files", len(s.GetFiles()) > 0))
	}

	if registry := to.GetKafka().GetRegistry(); registry != "" {
		checkRegistryURL(c, "sink.kafka.registry", registry)
		c.CheckMutuallyExclusive("keep the registry for Avro, or the format for text",
			connectorspec.NewFieldPresence("sink.kafka.registry", true),
			connectorspec.NewFieldPresence("sink.format", to.GetFormat() != pb.Format_FORMAT_UNSPECIFIED))
	}
}

// checkRegistryURL checks a registry's URL. It doesn't quote the URL, which may hold a password.
func checkRegistryURL(c connectorspec.Checker, fieldPath, text string) {
	u, err := url.Parse(text)
	if err != nil || u.Hostname() == "" || u.Scheme != "http" && u.Scheme != "https" {
		c.AddError(fieldPath, "is not an http or https URL", "one URL, as in https://registry:8081")
		return
	}
	if _, hasPassword := u.User.Password(); hasPassword {
		c.AddError(fieldPath, "has a password",
			"keep only the user; the password belongs in MILLRACE_REGISTRY_PASSWORD, or on a worker in --allow-connect")
	} else if strings.ContainsAny(text, ",?#") {
		c.AddError(fieldPath, "has several URLs, or parameters", "one URL, as in https://registry:8081")
	}
}

// checkFiniteJobSource checks the source of a job that reads topics to their current end.
func checkFiniteJobSource(c connectorspec.Checker, s *pb.Source) {
	switch f := s.GetFormat(); {
	case len(s.GetFiles()) > 0:
		c.AddError("source.files", "can come before a topic only in a stream",
			"name the files in the query, as in FROM 'old/*.json' UNION ALL BY NAME FROM input")
	case f == pb.Format_FORMAT_AVRO: // checkRegistrySettings reports this case
	case f != pb.Format_FORMAT_UNSPECIFIED && !formats.Lookup(f).IsText:
		c.AddError("source.format", "is "+jobspec.EnumShortName(f), "the messages of a topic are lines, csv or json")
	case s.GetCsv().GetHeader(), s.GetCsv().GetSkip() > 0:
		c.AddError("source.csv", "has a header or lines to skip, but each message is a record", "name the columns with source.csv.names")
	}
}

// canWriteFormatToTopic reports whether the given stages can produce a topic's messages in the given format.
func canWriteFormatToTopic(format pb.Format, stages []*pb.Stage) bool {
	if format == pb.Format_FORMAT_UNSPECIFIED || format == pb.Format_FORMAT_JSON || len(stages) == 0 {
		return true
	}
	last := stages[len(stages)-1]
	writesText := last.GetSql() == "" && last.GetPython() == ""
	return writesText && (format == pb.Format_FORMAT_LINES || format == last.GetCommandOptions().GetOutputFormat())
}

// checkKafkaSpec checks the settings that a source and a sink have in common. The argument k may be nil.
func checkKafkaSpec(c connectorspec.Checker, fieldPath string, k *pb.Kafka, maxTopics int) {
	switch {
	case k == nil:
	case len(k.GetBrokers()) == 0:
		c.AddError(fieldPath+".brokers", "are missing", "one or more, as host:port")
	case len(k.GetTopics()) == 0 || len(k.GetTopics()) > maxTopics:
		advice := "at least one"
		if maxTopics == 1 {
			advice = "exactly one"
		}
		c.AddError(fieldPath+".topics", fmt.Sprintf("are %d", len(k.GetTopics())), advice)
	default:
		checkSASLSettings(c, fieldPath, k)
	}
}
