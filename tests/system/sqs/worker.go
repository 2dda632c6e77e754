// Two workers with the SDK for Go. The argument is the number of messages, which the program sends
// first.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"

	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/sqs"
	"github.com/aws/aws-sdk-go-v2/service/sqs/types"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	ctx := context.Background()
	settings, err := config.LoadDefaultConfig(ctx, config.WithRetryMaxAttempts(10))
	check(err)
	client := sqs.NewFromConfig(settings)
	name := "jobs"
	queue, err := client.GetQueueUrl(ctx, &sqs.GetQueueUrlInput{QueueName: &name})
	check(err)
	url := queue.QueueUrl

	count, err := strconv.Atoi(os.Args[1])
	check(err)
	for n := 0; n <= count; n++ {
		body := strconv.Itoa(n)
		if n == count {
			body = "bad"
		}
		_, err := client.SendMessage(ctx, &sqs.SendMessageInput{QueueUrl: url, MessageBody: &body})
		check(err)
	}

	work := func() {
		for {
			received, err := client.ReceiveMessage(ctx, &sqs.ReceiveMessageInput{
				QueueUrl:                    url,
				MaxNumberOfMessages:         3,
				WaitTimeSeconds:             2,
				MessageSystemAttributeNames: []types.MessageSystemAttributeName{"ApproximateReceiveCount"},
			})
			check(err)
			for _, message := range received.Messages {
				body := *message.Body
				fmt.Println("begin", body)
				n, err := strconv.Atoi(body)
				if err != nil || n%20 == 0 && message.Attributes["ApproximateReceiveCount"] == "1" {
					fmt.Println("fail", body)
					_, err = client.ChangeMessageVisibility(ctx, &sqs.ChangeMessageVisibilityInput{
						QueueUrl: url, ReceiptHandle: message.ReceiptHandle, VisibilityTimeout: 0,
					})
					check(err)
					continue
				}
				_, err = client.DeleteMessage(ctx, &sqs.DeleteMessageInput{
					QueueUrl: url, ReceiptHandle: message.ReceiptHandle,
				})
				check(err)
				fmt.Println("end", body)
			}
		}
	}
	go work()
	work()
}
