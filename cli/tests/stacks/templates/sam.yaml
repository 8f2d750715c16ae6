Transform: AWS::Serverless-2016-10-31
Parameters:
  Memory: {Type: Number, Default: 256}
  Stage: {Type: String, Default: dev}
Conditions:
  IsLive: !Equals [!Ref Stage, live]
Globals:
  Function:
    Runtime: python3.11
    Handler: app.handler
    CodeUri: s3://code/app.zip
    Timeout: 20
    Tags: {site: north}
    Environment:
      Variables: {STAGE: !Ref Stage, LEVEL: info}
Resources:
  Items:
    Type: AWS::Serverless::Function
    Properties:
      MemorySize: !Ref Memory
      ReservedConcurrentExecutions: 2
      AutoPublishAlias: live
      DeploymentPreference: {Type: AllAtOnce}
      Tags: {owner: eng}
      Environment:
        Variables: {LEVEL: debug, PEER: !GetAtt Worker.Arn}
      Events:
        List: {Type: Api, Properties: {Path: /items/, Method: GET}}
        Rest: {Type: Api, Properties: {Path: '/{proxy+}', Method: any}}
        Own: {Type: Api, Properties: {Path: /, Method: post, RestApiId: !Ref Own}}
        Default: {Type: HttpApi}
        Old: {Type: HttpApi, Properties: {Path: '/items/{id}', Method: put, PayloadFormatVersion: '1.0', ApiId: !Ref Http}}
  Worker:
    Type: AWS::Serverless::Function
    IgnoreGlobals: [Timeout]
    Properties:
      FunctionName: !Sub worker-${Stage}
      Runtime: nodejs22.x
      FunctionUrlConfig: {AuthType: AWS_IAM}
      EventInvokeConfig: {MaximumRetryAttempts: 1, MaximumEventAgeInSeconds: 120}
      Events:
        Hourly: {Type: Schedule, Properties: {Schedule: rate(1 hour), Input: '{"a": 1}'}}
        Never: {Type: Schedule, Properties: {Schedule: rate(1 day), Enabled: false}}
        Noon: {Type: ScheduleV2, Properties: {ScheduleExpression: 'cron(0 12 * * ? *)'}}
        Upload:
          Type: S3
          Properties:
            Bucket: !Ref Files
            Events: ['s3:ObjectCreated:*', 's3:ObjectRemoved:*']
            Filter: {S3Key: {Rules: [{Name: prefix, Value: in/}, {Name: suffix, Value: .png}]}}
  Audit:
    Type: AWS::Serverless::Function
    Condition: IsLive
    Properties:
      Events:
        Report: {Type: Api, Properties: {Path: /report, Method: get}}
  Own: {Type: AWS::Serverless::Api, Properties: {StageName: v1}}
  Http: {Type: AWS::Serverless::HttpApi}
  Files: {Type: AWS::S3::Bucket}
