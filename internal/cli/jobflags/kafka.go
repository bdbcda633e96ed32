package jobflags

import (
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

const kafkaScheme = "kafka://"

func isKafka(path string) bool { return strings.HasPrefix(path, kafkaScheme) }

// takeTopics moves a Kafka URL from a job's input files to source.kafka.
func takeTopics(spec *pb.JobSpec) (err error) {
	s := spec.GetSource()
	at := slices.IndexFunc(s.GetFiles(), isKafka)
	if at < 0 {
		return nil
	}
	if at != len(s.Files)-1 {
		return errors.New("a Kafka URL must be the last input: name several topics as in kafka://host:9092/orders,returns")
	}
	s.Kafka, err = parseKafka(s.Files[at], "group", "partitions")
	s.Files = s.Files[:at]
	return err
}

// resolveTopic moves a Kafka URL from a sink's folder to sink.kafka.
func resolveTopic(sink *pb.Sink) (err error) {
	address := sink.GetFiles().GetFolder()
	if sink.Files.IfExists == pb.IfExists_IF_EXISTS_APPEND { // a topic always appends
		sink.Files.IfExists = pb.IfExists_IF_EXISTS_UNSPECIFIED
	}
	if !proto.Equal(sink.GetFiles(), &pb.FileSink{Folder: address}) {
		return errors.New("a topic has no files: leave out flags such as --overwrite and --partition-by; for a message key, add ?key=COLUMN to the URL")
	}
	sink.Files = nil
	sink.Kafka, err = parseKafka(address, "key")
	return err
}

// parseKafka reads kafka://[USER@]BROKERS/TOPICS[?PARAMETERS]. It accepts the parameters of the connection
// and the named ones. Its errors don't quote the URL, which may hold a password.
func parseKafka(address string, parameters ...string) (*pb.Kafka, error) {
	k, rest := &pb.Kafka{}, strings.TrimPrefix(address, kafkaScheme)
	if at := strings.LastIndex(rest, "@"); at >= 0 {
		if k.User, rest = rest[:at], rest[at+1:]; strings.ContainsAny(k.User, ":/?") {
			return nil, errors.New("a Kafka URL has only the user before @: put the password in MILLRACE_KAFKA_PASSWORD, and write any other @ as %40")
		}
	}
	rest, query, _ := strings.Cut(rest, "?")
	brokers, topics, _ := strings.Cut(rest, "/")
	k.Brokers, k.Topics = strings.Split(brokers, ","), strings.Split(topics, ",")
	user, userErr := url.PathUnescape(k.User)
	values, queryErr := url.ParseQuery(query)
	badNames := slices.Contains(k.Brokers, "") || slices.Contains(k.Topics, "") || strings.Contains(topics, "/")
	if badNames || userErr != nil || queryErr != nil {
		return nil, errors.New("the Kafka URL is malformed: write kafka://host:9092/topic")
	}
	k.User, parameters = user, append(parameters, "tls", "mechanism")
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if !slices.Contains(parameters, name) {
			return nil, fmt.Errorf("this Kafka URL can't have the parameter %q: use %s", name, strings.Join(parameters, ", "))
		}
		if len(values[name]) > 1 && name != "partitions" {
			return nil, fmt.Errorf("this Kafka URL has the parameter %q twice: keep one", name)
		}
		if err := setKafkaParameter(k, name, strings.Join(values[name], ",")); err != nil {
			return nil, err
		}
	}
	return k, nil
}

func setKafkaParameter(k *pb.Kafka, name, value string) (err error) {
	switch name {
	case "key":
		k.Key = value
	case "group":
		k.Group = value
	case "mechanism":
		k.Mechanism = value
	case "tls":
		k.Tls = new(false)
		if *k.Tls, err = strconv.ParseBool(value); err != nil {
			return errors.New("in a Kafka URL, write tls=true or tls=false")
		}
	case "partitions":
		for text := range strings.SplitSeq(value, ",") {
			number, err := strconv.ParseUint(text, 10, 32)
			if err != nil {
				return errors.New("in a Kafka URL, partitions are numbers, as in partitions=0,1")
			}
			k.Partitions = append(k.Partitions, uint32(number))
		}
	}
	return nil
}
