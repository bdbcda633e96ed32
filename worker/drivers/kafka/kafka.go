// Package kafka is the driver that lets a program's workers read and write Kafka topics, including messages whose Avro,
// Protobuf or JSON schema is in a schema registry. Import it for its side effect:
//
//	import _ "github.com/millrace/millrace/worker/drivers/kafka"
//
// This package is part of the public API.
package kafka

import _ "github.com/millrace/millrace/internal/engine/connectors/kafka" // registers itself
