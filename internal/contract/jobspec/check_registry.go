package jobspec

import (
	"net/url"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// registries checks the schema registry settings of a source and a sink. It also rejects options such as the
// format, which a registry's schemas already determine.
func (c *checker) registries(s *pb.Source, to *pb.Sink) {
	const byRegistry = "leave the format out, and add ?registry=URL to the topic's URL"
	if k := s.GetKafka(); k != nil && k.GetRegistry() == "" && s.GetFormat() == pb.Format_FORMAT_AVRO {
		c.add("source.format", "is avro, which is for files", byRegistry)
	}
	if k := to.GetKafka(); k != nil && k.GetRegistry() == "" && to.GetFormat() == pb.Format_FORMAT_AVRO {
		c.add("sink.format", "is avro, which is for files", byRegistry)
	}
	if registry := s.GetKafka().GetRegistry(); registry != "" {
		c.registry("source.kafka.registry", registry)
		own := presence{"source.kafka.registry", true}
		namesFormat := s.GetFormat() != pb.Format_FORMAT_UNSPECIFIED && s.GetFormat() != pb.Format_FORMAT_JSON
		for _, other := range []presence{{"source.format", namesFormat}, {"source.csv", s.GetCsv() != nil}, {"source.encoding", s.GetEncoding() != ""}} {
			c.exclusive("keep the registry, whose schemas say how messages are read", own, other)
		}
		c.exclusive("read the files in a job of their own", own, presence{"source.files", len(s.GetFiles()) > 0})
	}
	if registry := to.GetKafka().GetRegistry(); registry != "" {
		c.registry("sink.kafka.registry", registry)
		c.exclusive("keep the registry for Avro, or the format for text",
			presence{"sink.kafka.registry", true}, presence{"sink.format", to.GetFormat() != pb.Format_FORMAT_UNSPECIFIED})
	}
}

// registry checks a registry's URL. It doesn't quote the URL, which may hold a password.
func (c *checker) registry(at, text string) {
	u, err := url.Parse(text)
	if err != nil || u.Hostname() == "" || u.Scheme != "http" && u.Scheme != "https" {
		c.add(at, "is no URL of a server", "one URL, as in https://registry:8081")
		return
	}
	if _, hasPassword := u.User.Password(); hasPassword {
		c.add(at, "has a password", "keep only the user; the password belongs in MILLRACE_REGISTRY_PASSWORD, or on a worker in --allow-connect")
	} else if strings.ContainsAny(text, ",?#") {
		c.add(at, "has several URLs, or parameters", "one URL, as in https://registry:8081")
	}
}
