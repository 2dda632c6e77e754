// Publishes with the SDK for Go.
package main

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/sns"
	"github.com/aws/aws-sdk-go-v2/service/sns/types"
	"github.com/aws/aws-sdk-go-v2/service/sqs"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	ctx := context.Background()
	settings := must(config.LoadDefaultConfig(ctx))
	topics, queues := sns.NewFromConfig(settings), sqs.NewFromConfig(settings)
	topic := must(topics.CreateTopic(ctx, &sns.CreateTopicInput{Name: aws.String("orders")})).TopicArn
	urls := map[string]*string{}
	for name, policy := range map[string]map[string]string{
		"eu": {"FilterPolicy": `{"region": ["eu"]}`},
		"large": {
			"FilterPolicy":      `{"total": [{"numeric": [">", 100]}]}`,
			"FilterPolicyScope": "MessageBody",
		},
	} {
		urls[name] = must(queues.CreateQueue(ctx, &sqs.CreateQueueInput{QueueName: &name})).QueueUrl
		arn := "arn:aws:sqs:eu-1:000000000000:" + name
		must(topics.Subscribe(ctx, &sns.SubscribeInput{
			TopicArn: topic, Protocol: aws.String("sqs"), Endpoint: &arn, Attributes: policy,
		}))
	}
	for _, order := range [][2]string{
		{"eu", `{"total":5}`}, {"us", `{"total":200}`}, {"eu", `{"total":300}`},
	} {
		attributes := map[string]types.MessageAttributeValue{
			"region": {DataType: aws.String("String"), StringValue: &order[0]},
		}
		must(topics.Publish(ctx, &sns.PublishInput{
			TopicArn: topic, Message: &order[1], MessageAttributes: attributes,
		}))
	}
	for _, name := range []string{"eu", "eu", "large", "large"} {
		received := must(queues.ReceiveMessage(ctx, &sqs.ReceiveMessageInput{
			QueueUrl: urls[name], WaitTimeSeconds: 20,
		}))
		var envelope struct{ Message string }
		must(0, json.Unmarshal([]byte(*received.Messages[0].Body), &envelope))
		fmt.Println(name, envelope.Message)
	}
}
