package kafka

import (
	"cmp"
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

// This file converts a URL such as kafka://user@host:9092/orders?group=billing to the fields of a job's spec. It also
// accepts the setting names of Kafka's own clients, and refuses secrets, because the spec is stored with the job.

const kafkaScheme = "kafka://"

func isKafkaURL(path string) bool { return strings.HasPrefix(path, kafkaScheme) }

// convertURLToSource handles a Kafka URL that is given as a job's input file. It moves the URL's settings to
// source.kafka.
func convertURLToSource(s *pb.Source) (err error) {
	at := slices.IndexFunc(s.GetFiles(), isKafkaURL)
	if at < 0 {
		return nil
	}
	if at != len(s.Files)-1 {
		return errors.New("a Kafka URL must be the last input: name several topics as in kafka://host:9092/orders,returns")
	}
	s.Kafka, err = parseKafkaURL(s.Files[at], "group", "partitions", "registry")
	s.Files = s.Files[:at]
	return err
}

// convertURLToSink handles a Kafka URL that is given as a sink's output folder. It moves the URL's settings to
// sink.kafka.
func convertURLToSink(sink *pb.Sink) (err error) {
	address := sink.GetFiles().GetFolder()
	// Accept --append and ignore it, because writing to a topic always appends.
	if sink.Files.IfExists == pb.IfExists_IF_EXISTS_APPEND {
		sink.Files.IfExists = pb.IfExists_IF_EXISTS_UNSPECIFIED
	}
	if !proto.Equal(sink.GetFiles(), &pb.FileSink{Folder: address}) {
		return errors.New("options for output files don't apply to a Kafka topic: leave out flags such as --overwrite and --partition-by; for a message key, add ?key=COLUMN to the URL")
	}
	sink.Files = nil
	sink.Kafka, err = parseKafkaURL(address, "key", "registry")
	return err
}

// parseKafkaURL parses kafka://[USER@]BROKERS/TOPICS[?PARAMETERS]. The URL may have the parameters in
// connectionURLParameters, and any others that the caller names. Errors don't quote the URL, which may hold a
// password.
func parseKafkaURL(address string, parameters ...string) (*pb.Kafka, error) {
	k := &pb.Kafka{}
	rest := strings.TrimPrefix(address, kafkaScheme)
	if at := strings.LastIndex(truncateAtFirstQueryValue(rest), "@"); at >= 0 {
		k.User = rest[:at]
		rest = rest[at+1:]
		if strings.ContainsAny(k.User, ":/?") {
			return nil, errors.New("a Kafka URL has only the user before @: put the password in MILLRACE_KAFKA_PASSWORD, and write any other @ as %40")
		}
	}

	rest, query, _ := strings.Cut(rest, "?")
	brokers, topics, _ := strings.Cut(rest, "/")
	k.Brokers = strings.Split(brokers, ",")
	k.Topics = strings.Split(topics, ",")
	user, userErr := url.PathUnescape(k.User)
	values, queryErr := url.ParseQuery(query)
	badNames := slices.Contains(k.Brokers, "") || slices.Contains(k.Topics, "") || strings.Contains(topics, "/")
	if badNames || userErr != nil || queryErr != nil {
		return nil, errors.New("the Kafka URL is malformed: write kafka://host:9092/topic")
	}
	k.User = user
	return k, applyURLParameters(k, values, append(parameters, connectionURLParameters...))
}

// truncateAtFirstQueryValue cuts off a URL at the "=" of its first parameter. The caller searches the result for the
// "@" after a user name. It must not search the values, because a value may itself be a URL with a user name.
func truncateAtFirstQueryValue(address string) string {
	path, query, _ := strings.Cut(address, "?")
	name, _, _ := strings.Cut(query, "=")
	return path + "?" + name
}

// connectionURLParameters are the parameters of a Kafka URL that are valid both for a source and for a sink.
var connectionURLParameters = []string{"tls", "user", "mechanism", "token_url", "scope", "extensions"}

// urlParameterAliases maps the setting names of Kafka's official clients to the equivalent parameters of a kafka://
// URL.
var urlParameterAliases = map[string]string{
	"group.id":                            "group",
	"schema.registry.url":                 "registry",
	"security.protocol":                   "tls",
	"sasl.mechanism":                      "mechanism",
	"sasl.mechanisms":                     "mechanism",
	"sasl.username":                       "user",
	"sasl.oauthbearer.client.id":          "user",
	"sasl.oauthbearer.token.endpoint.url": "token_url",
	"sasl.oauthbearer.scope":              "scope",
	"sasl.oauthbearer.extensions":         "extensions",
}

// envVarsBySecretParameter lists the Kafka settings that must not be stored in a job. It maps each setting to the
// environment variable to use instead.
var envVarsBySecretParameter = map[string]string{
	"password":                       "MILLRACE_KAFKA_PASSWORD",
	"sasl.password":                  "MILLRACE_KAFKA_PASSWORD",
	"sasl.jaas.config":               "MILLRACE_KAFKA_PASSWORD",
	"client_secret":                  "MILLRACE_OAUTH_PASSWORD",
	"sasl.oauthbearer.client.secret": "MILLRACE_OAUTH_PASSWORD",
	"basic.auth.user.info":           "MILLRACE_REGISTRY_PASSWORD",
	"ca":                             "MILLRACE_KAFKA_CA",
	"ssl.ca.location":                "MILLRACE_KAFKA_CA",
	"ssl.truststore.location":        "MILLRACE_KAFKA_CA",
	"cert":                           "MILLRACE_KAFKA_CERT",
	"ssl.certificate.location":       "MILLRACE_KAFKA_CERT",
	"ssl.keystore.location":          "MILLRACE_KAFKA_CERT",
	"ssl.key.location":               "MILLRACE_KAFKA_KEY",
}

// adviceByUnsupportedParameter maps some settings of other tools to advice on what to use instead.
var adviceByUnsupportedParameter = map[string]string{
	"auto.offset.reset": startOffsetAdvice, "scan.startup.mode": startOffsetAdvice,
	"format": messageFormatAdvice, "value.format": messageFormatAdvice,
}

const (
	startOffsetAdvice   = "a job starts at the oldest message, or with --since now at the end"
	messageFormatAdvice = "registry=URL alone reads Avro, Protobuf or JSON with a schema, and writes Avro; for other messages, give --format"
)

// tlsValueBySecurityProtocol maps each of Kafka's security protocols to the value of our tls parameter.
var tlsValueBySecurityProtocol = map[string]string{"PLAINTEXT": "false", "SASL_PLAINTEXT": "false", "SSL": "true", "SASL_SSL": "true"}

// applyURLParameters sets the fields of k from a URL's parameters, each of which must be in allowed or be an alias of
// one.
func applyURLParameters(k *pb.Kafka, values url.Values, allowed []string) error {
	seen := map[string]bool{"user": k.User != ""}
	for _, spelling := range slices.Sorted(maps.Keys(values)) {
		name := cmp.Or(urlParameterAliases[spelling], spelling)
		isList := name == "partitions" || name == "extensions"
		switch {
		case envVarsBySecretParameter[name] != "":
			return fmt.Errorf("a Kafka URL can't have the parameter %q, because secrets and certificates are configured outside the job: set %s, or give workers --allow-connect",
				name, envVarsBySecretParameter[name])
		case adviceByUnsupportedParameter[name] != "":
			return fmt.Errorf("leave the parameter %q out of the Kafka URL: %s", name, adviceByUnsupportedParameter[name])
		case !slices.Contains(allowed, name):
			return fmt.Errorf("this Kafka URL can't have the parameter %q: use %s", spelling, strings.Join(allowed, ", "))
		case seen[name], len(values[spelling]) > 1 && !isList:
			return fmt.Errorf("this Kafka URL has the parameter %q twice: keep one", name)
		}
		seen[name] = true
		if err := applyURLParameter(k, name, strings.Join(values[spelling], ",")); err != nil {
			return err
		}
	}
	return nil
}

func applyURLParameter(k *pb.Kafka, name, value string) error {
	switch name {
	case "registry":
		k.Registry = value
	case "key":
		k.Key = value
	case "group":
		k.Group = value
	case "mechanism":
		k.Mechanism = value
	case "user":
		k.User = value
	case "token_url":
		k.TokenUrl = value
	case "scope":
		k.Scope = value
	case "extensions":
		k.Extensions = strings.Split(value, ",")
	case "tls":
		withTLS, err := strconv.ParseBool(cmp.Or(tlsValueBySecurityProtocol[strings.ToUpper(value)], value))
		if err != nil {
			return errors.New("in a Kafka URL, write tls=true or tls=false, or a security.protocol such as SASL_SSL")
		}
		k.Tls = &withTLS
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
